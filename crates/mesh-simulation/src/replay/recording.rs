use std::borrow::Cow;
use std::error::Error;
use std::fmt;
use std::io::{self, BufRead, Read as _};
use std::time::Duration;

use bytes::Bytes;
use mesh_core::event::EventId;
use mesh_core::json::{JsonText, RawJson};
use mesh_core::name::{EventName, ModuleName, NodeName};
use mesh_core::text::Printable;
use mesh_core::time::Timestamp;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::ScheduledEvent;

/// An iterator over recorded events. The input has one JSON object per line, in time order.
///
/// | Key | Value |
/// |---|---|
/// | `at_ms` | The time in milliseconds since the start, with microsecond precision. |
/// | `time` | An alternative to `at_ms`: an RFC 3339 time. The first one marks the start. |
/// | `module` | The emitting module. `source` is an alias. |
/// | `event` | The event name. |
/// | `node` | The publisher's node. Default: the module's first node by name. |
/// | `id` | The event ID. Default: derived from the line number. |
/// | `body` | The event's data, as any JSON value. Default: `null`. |
///
/// ```
/// use mesh_simulation::replay::Recording;
///
/// let text = r#"{"at_ms": 0, "module": "shop", "event": "sold", "body": {"count": 1}}
/// {"at_ms": 5, "module": "shop", "event": "sold", "boddy": 2}"#;
/// let mut lines = Recording::new(text.as_bytes());
/// let first = lines.next().unwrap()?;
/// assert_eq!((first.line, first.event.as_ref().unwrap().event.as_str()), (1, "sold"));
/// let second = lines.next().unwrap().unwrap_err();
/// assert_eq!(second.line, 2);
/// assert!(second.to_string().contains("unknown field `boddy`"));
/// # Ok::<(), mesh_simulation::replay::LineError>(())
/// ```
///
/// Only one line is in memory at a time. A line longer than
/// [`MAX_LINE_BYTES`](Self::MAX_LINE_BYTES) yields an error and is skipped. Blank lines are
/// ignored.
#[derive(Debug)]
pub struct Recording<R> {
    reader: R,
    line: u64,
    buffer: Vec<u8>,
    /// The first `time` in the recording.
    first_time: Option<Timestamp>,
    last_at: Duration,
    /// Whether the rest of an oversized line has yet to be skipped.
    in_oversized_line: bool,
    finished: bool,
}

/// One line of a recording.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RecordedEvent {
    /// The line number, starting at 1.
    pub line: u64,
    /// The time since the start of the recording.
    pub at: Duration,
    /// The event, or an error if one of its names is invalid.
    pub event: Result<ScheduledEvent, InvalidEvent>,
}

/// A recorded event with an invalid module name, event name, node name or ID.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct InvalidEvent {
    /// The validation error.
    pub reason: String,
    module: String,
    event: String,
    node: Option<String>,
    id: Option<String>,
    body: JsonText,
}

/// An invalid or unreadable line of a recording.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {kind}")]
#[non_exhaustive]
pub struct LineError {
    /// The line number, starting at 1.
    pub line: u64,
    /// The cause.
    pub kind: LineErrorKind,
}

/// The cause of a [`LineError`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LineErrorKind {
    /// The line exceeds the size limit.
    #[error("line is longer than {max} bytes")]
    TooLong {
        /// The limit in bytes.
        max: usize,
    },
    /// The line is not a JSON object with the expected fields.
    #[error("column {column}: {}", Printable(.message))]
    Json {
        /// The position of the error in bytes, starting at 1.
        column: usize,
        /// The parser's error message.
        message: String,
    },
    /// The time is missing or invalid, or both `at_ms` and `time` are present.
    #[error("{0}")]
    Time(String),
    /// The event is earlier than the previous one.
    #[error("event is {by:?} earlier than the previous one; sort the lines by time")]
    OutOfOrder {
        /// The difference between the two times.
        by: Duration,
    },
    /// The body is not valid event data.
    #[error("`body`: {0}")]
    Body(String),
    /// Reading failed. No further lines follow.
    #[error("cannot read the recording: {0}")]
    Io(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawLine<'a> {
    at_ms: Option<f64>,
    #[serde(borrow)]
    time: Option<Cow<'a, str>>,
    #[serde(borrow, alias = "source")]
    module: Cow<'a, str>,
    #[serde(borrow)]
    event: Cow<'a, str>,
    #[serde(borrow)]
    node: Option<Cow<'a, str>>,
    #[serde(borrow)]
    id: Option<Cow<'a, str>>,
    #[serde(borrow)]
    body: Option<&'a RawValue>,
}

/// The result of reading one line.
enum ReadOutcome {
    Line,
    TooLong,
    End,
}

impl<R: BufRead> Recording<R> {
    /// The maximum length of a line, which fits the largest event body and the other fields.
    pub const MAX_LINE_BYTES: usize = 2 * 1024 * 1024;

    /// Creates a recording that reads from `reader`.
    pub fn new(reader: R) -> Self {
        Self {
            reader,
            line: 0,
            buffer: Vec::new(),
            first_time: None,
            last_at: Duration::ZERO,
            in_oversized_line: false,
            finished: false,
        }
    }

    /// Reads the next line into the buffer.
    fn read_line(&mut self) -> io::Result<ReadOutcome> {
        // The rest of an oversized line is skipped only after its error has been returned, because
        // the line may never end.
        if std::mem::take(&mut self.in_oversized_line) {
            self.reader.skip_until(b'\n')?;
        }
        self.buffer.clear();
        let mut limited = (&mut self.reader).take(Self::MAX_LINE_BYTES as u64 + 1);
        if limited.read_until(b'\n', &mut self.buffer)? == 0 {
            return Ok(ReadOutcome::End);
        }
        self.line += 1;
        self.buffer.pop_if(|byte| *byte == b'\n');
        self.in_oversized_line = self.buffer.len() > Self::MAX_LINE_BYTES;
        Ok(if self.in_oversized_line { ReadOutcome::TooLong } else { ReadOutcome::Line })
    }

    fn parse_line(&mut self) -> Result<RecordedEvent, LineErrorKind> {
        let text = self.buffer.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&self.buffer);
        let line: RawLine<'_> =
            serde_json::from_slice(text).map_err(|error| LineErrorKind::Json {
                column: error.column(),
                message: message_without_position(&error),
            })?;
        let at = event_time(&line, &mut self.first_time)?;
        if let Some(by) = self.last_at.checked_sub(at).filter(|by| !by.is_zero()) {
            return Err(LineErrorKind::OutOfOrder { by });
        }
        let body = line.body.map_or(Bytes::from_static(b"null"), |body| {
            Bytes::copy_from_slice(body.get().as_bytes())
        });
        let body = JsonText::new(body).map_err(|error| LineErrorKind::Body(error.to_string()))?;
        let event = parse_event(&line, self.line, at, body.clone());
        let text = |text: &Option<Cow<'_, str>>| text.as_deref().map(str::to_owned);
        let event = event.map_err(|error| InvalidEvent {
            reason: error.to_string(),
            module: line.module.clone().into_owned(),
            event: line.event.clone().into_owned(),
            node: text(&line.node),
            id: text(&line.id),
            body,
        });
        self.last_at = at;
        Ok(RecordedEvent { line: self.line, at, event })
    }
}

impl<R: BufRead> Iterator for Recording<R> {
    type Item = Result<RecordedEvent, LineError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.finished {
            let result = match self.read_line() {
                Ok(ReadOutcome::End) => break,
                Ok(ReadOutcome::Line) if self.buffer.trim_ascii().is_empty() => continue,
                Ok(ReadOutcome::Line) => self.parse_line(),
                Ok(ReadOutcome::TooLong) => {
                    Err(LineErrorKind::TooLong { max: Self::MAX_LINE_BYTES })
                }
                Err(error) => {
                    self.finished = true;
                    self.line += 1;
                    Err(LineErrorKind::Io(error.to_string()))
                }
            };
            return Some(result.map_err(|kind| LineError { line: self.line, kind }));
        }
        self.finished = true;
        None
    }
}

/// Returns serde_json's message without its position, which would always say line 1.
fn message_without_position(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let end = text.rfind(" at line ").unwrap_or(text.len());
    text.get(..end).unwrap_or_default().to_owned()
}

fn event_time(
    line: &RawLine<'_>,
    first_time: &mut Option<Timestamp>,
) -> Result<Duration, LineErrorKind> {
    // The simulation runs through all the time before an event. Without this ten-year limit, a Unix
    // timestamp in `at_ms` would take many minutes to reach.
    const MAX_OFFSET: Duration = Duration::from_hours(3653 * 24);
    let invalid = |message: &str| Err(LineErrorKind::Time(message.to_owned()));
    match (line.at_ms, &line.time) {
        (Some(millis), None) => {
            if !(0.0..=MAX_OFFSET.as_secs_f64() * 1e3).contains(&millis) {
                return invalid(
                    "`at_ms` must be between 0 and ten years; \
                     for absolute times, use `time` (RFC 3339)",
                );
            }
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the value is between 0 and ten years"
            )]
            Ok(Duration::from_micros((millis * 1e3).round() as u64))
        }
        (None, Some(text)) => {
            let time: Timestamp =
                text.parse().map_err(|error| LineErrorKind::Time(format!("`time`: {error}")))?;
            let first_time = *first_time.get_or_insert(time);
            if time < first_time {
                let by = first_time.saturating_since(time);
                return Err(LineErrorKind::OutOfOrder { by });
            }
            match time.saturating_since(first_time) {
                at if at > MAX_OFFSET => {
                    invalid("`time` is more than ten years after the first event")
                }
                at => Ok(at),
            }
        }
        (None, None) => invalid("missing field `at_ms` or `time`"),
        (Some(_), Some(_)) => invalid("`at_ms` and `time` are mutually exclusive"),
    }
}

/// Validates the names in a line.
fn parse_event(
    line: &RawLine<'_>,
    number: u64,
    at: Duration,
    body: JsonText,
) -> Result<ScheduledEvent, Box<dyn Error>> {
    let (module, event) = (ModuleName::new(&*line.module)?, EventName::new(&*line.event)?);
    let node = line.node.as_deref().map(NodeName::new).transpose()?;
    let id = line.id.as_deref().map_or_else(|| format!("line-{number}"), str::to_owned);
    Ok(ScheduledEvent {
        node,
        id: Some(EventId::new(id)?),
        ..ScheduledEvent::new(at, module, event, body)
    })
}

/// Formats the event as a line of a recording, without the newline. Invalid names are preserved.
impl fmt::Display for RecordedEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (module, event, node, id, body) = match &self.event {
            Ok(ScheduledEvent { module, node, event, id, body, .. }) => (
                module.as_str(),
                event.as_str(),
                node.as_ref().map(NodeName::as_str),
                id.as_ref().map(EventId::as_str),
                body,
            ),
            Err(InvalidEvent { module, event, node, id, body, .. }) => {
                (module.as_str(), event.as_str(), node.as_deref(), id.as_deref(), body)
            }
        };
        // The fraction is omitted for whole milliseconds.
        let micros = self.at.as_micros();
        write!(f, "{{\"at_ms\":{}", micros / 1000)?;
        if !micros.is_multiple_of(1000) {
            write!(f, ".{:03}", micros % 1000)?;
        }
        let texts = [("module", Some(module)), ("event", Some(event)), ("node", node), ("id", id)];
        for (key, text) in texts {
            if let Some(text) = text {
                write!(f, ",\"{key}\":{}", RawJson::string(text).as_str())?;
            }
        }
        write!(f, ",\"body\":{}}}", body.raw().as_str())
    }
}

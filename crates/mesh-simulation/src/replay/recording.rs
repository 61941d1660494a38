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

use crate::Input;

/// Events as they were recorded: one JSON object a line, in the order of their times.
///
/// | key | what it is |
/// |---|---|
/// | `at_ms` | when, in milliseconds since the beginning; parts of one are taken to microseconds |
/// | `time` | or: when, as RFC 3339; the first one is the beginning |
/// | `module` | who emits it; `source` is the same |
/// | `event` | what happened |
/// | `node` | on which node; the first by name of the module's, unless told |
/// | `id` | the event's id; one that follows from the number of its line, unless told |
/// | `body` | its data: any JSON; `null` unless told |
///
/// ```
/// use mesh_simulation::replay::Recording;
///
/// let text = r#"{"at_ms": 0, "module": "shop", "event": "sold", "body": {"of": 1}}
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
/// A line is held in memory by itself, up to [`MAX_LINE`](Self::MAX_LINE) bytes; a longer one is passed over
/// and told. Empty lines are none.
#[derive(Debug)]
pub struct Recording<R> {
    from: R,
    line: u64,
    buffer: Vec<u8>,
    /// What the first `time` was.
    begin: Option<Timestamp>,
    last: Duration,
    /// The rest of a line that was too long is yet to be passed over.
    within_line: bool,
    over: bool,
}

/// One line of a recording.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Recorded {
    /// Its number, from 1.
    pub line: u64,
    /// When.
    pub at: Duration,
    /// The event; or which of its names is none.
    pub event: Result<Input, Misnamed>,
}

/// An event with a name that is none.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Misnamed {
    /// Which name, and what is wrong with it.
    pub why: String,
    module: String,
    event: String,
    node: Option<String>,
    id: Option<String>,
    body: JsonText,
}

/// A line that can't be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
#[non_exhaustive]
pub struct LineError {
    /// Its number, from 1.
    pub line: u64,
    /// What is wrong.
    pub problem: LineProblem,
}

/// What is wrong with a line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LineProblem {
    /// It is longer than any event can be.
    #[error("longer than {max} bytes")]
    TooLong {
        /// What it may be at most.
        max: usize,
    },
    /// It is no JSON object of this shape.
    #[error("column {column}: {}", Printable(.what))]
    Json {
        /// Where, in bytes from 1.
        column: usize,
        /// What is wrong, with the field.
        what: String,
    },
    /// It has no time, or two, or one that is none.
    #[error("{0}")]
    Time(String),
    /// It is before the line before it.
    #[error("it goes back in time, by {by:?}; sort the lines by their time")]
    Back {
        /// By how much.
        by: Duration,
    },
    /// Its body is no body of an event.
    #[error("`body`: {0}")]
    Body(String),
    /// The file ends here, with an error.
    #[error("can't be read: {0}")]
    Read(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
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

/// What was read of the file.
enum Piece {
    Line,
    TooLong,
    End,
}

impl<R: BufRead> Recording<R> {
    /// The most bytes of a line: an event's largest body, and room for what is around it.
    pub const MAX_LINE: usize = 2 * 1024 * 1024;

    /// Reads from there.
    pub fn new(from: R) -> Self {
        Self {
            from,
            line: 0,
            buffer: Vec::new(),
            begin: None,
            last: Duration::ZERO,
            within_line: false,
            over: false,
        }
    }

    /// Reads the next line into the buffer.
    fn piece(&mut self) -> io::Result<Piece> {
        // The rest of an oversized line is skipped only now, because it may never end.
        if std::mem::take(&mut self.within_line) {
            self.from.skip_until(b'\n')?;
        }
        self.buffer.clear();
        let mut limited = (&mut self.from).take(Self::MAX_LINE as u64 + 1);
        if limited.read_until(b'\n', &mut self.buffer)? == 0 {
            return Ok(Piece::End);
        }
        self.line += 1;
        self.buffer.pop_if(|last| *last == b'\n');
        self.within_line = self.buffer.len() > Self::MAX_LINE;
        Ok(if self.within_line { Piece::TooLong } else { Piece::Line })
    }

    fn read(&mut self) -> Result<Recorded, LineProblem> {
        let text = self.buffer.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&self.buffer);
        let line: Line<'_> = serde_json::from_slice(text).map_err(|error| LineProblem::Json {
            column: error.column(),
            what: without_place(&error),
        })?;
        let at = at(&line, &mut self.begin)?;
        if let Some(by) = self.last.checked_sub(at).filter(|by| !by.is_zero()) {
            return Err(LineProblem::Back { by });
        }
        let body = line.body.map_or(Bytes::from_static(b"null"), |body| {
            Bytes::copy_from_slice(body.get().as_bytes())
        });
        let body = JsonText::new(body).map_err(|error| LineProblem::Body(error.to_string()))?;
        let event = input(&line, self.line, at, body.clone());
        let text = |text: &Option<Cow<'_, str>>| text.as_deref().map(str::to_owned);
        let event = event.map_err(|error| Misnamed {
            why: error.to_string(),
            module: line.module.clone().into_owned(),
            event: line.event.clone().into_owned(),
            node: text(&line.node),
            id: text(&line.id),
            body,
        });
        self.last = at;
        Ok(Recorded { line: self.line, at, event })
    }
}

impl<R: BufRead> Iterator for Recording<R> {
    type Item = Result<Recorded, LineError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.over {
            let read = match self.piece() {
                Ok(Piece::End) => break,
                Ok(Piece::Line) if self.buffer.trim_ascii().is_empty() => continue,
                Ok(Piece::Line) => self.read(),
                Ok(Piece::TooLong) => Err(LineProblem::TooLong { max: Self::MAX_LINE }),
                Err(error) => {
                    self.over = true;
                    self.line += 1;
                    Err(LineProblem::Read(error.to_string()))
                }
            };
            return Some(read.map_err(|problem| LineError { line: self.line, problem }));
        }
        self.over = true;
        None
    }
}

/// serde_json's words, without the place: its line is always the first.
fn without_place(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let end = text.rfind(" at line ").unwrap_or(text.len());
    text.get(..end).unwrap_or_default().to_owned()
}

fn at(line: &Line<'_>, begin: &mut Option<Timestamp>) -> Result<Duration, LineProblem> {
    // Ten years. The clock goes through all the time before an event: since 1970, for many minutes.
    const LATEST: Duration = Duration::from_hours(3653 * 24);
    let wrong = |what: &str| Err(LineProblem::Time(what.to_owned()));
    match (line.at_ms, &line.time) {
        (Some(millis), None) => {
            if !(0.0..=LATEST.as_secs_f64() * 1e3).contains(&millis) {
                return wrong(
                    "`at_ms` is no time from 0 to ten years after the beginning; \
                     for a date, such as Unix milliseconds, use `time` (RFC 3339)",
                );
            }
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "from 0 to ten years"
            )]
            Ok(Duration::from_micros((millis * 1e3).round() as u64))
        }
        (None, Some(text)) => {
            let time: Timestamp =
                text.parse().map_err(|error| LineProblem::Time(format!("`time`: {error}")))?;
            let begin = *begin.get_or_insert(time);
            if time < begin {
                let by = begin.saturating_since(time);
                return Err(LineProblem::Back { by });
            }
            match time.saturating_since(begin) {
                at if at > LATEST => wrong("`time` is more than ten years after the first"),
                at => Ok(at),
            }
        }
        (None, None) => wrong("missing field `at_ms` or `time`"),
        (Some(_), Some(_)) => wrong("both `at_ms` and `time`: one of them says when"),
    }
}

/// Validates the names in a line.
fn input(
    line: &Line<'_>,
    number: u64,
    at: Duration,
    body: JsonText,
) -> Result<Input, Box<dyn Error>> {
    let (module, event) = (ModuleName::new(&*line.module)?, EventName::new(&*line.event)?);
    let node = line.node.as_deref().map(NodeName::new).transpose()?;
    let id = line.id.as_deref().map_or_else(|| format!("line-{number}"), str::to_owned);
    Ok(Input { node, id: Some(EventId::new(id)?), ..Input::new(at, module, event, body) })
}

/// As a line of a recording, without the newline. A name that is none is written as it was read.
impl fmt::Display for Recorded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (module, event, node, id, body) = match &self.event {
            Ok(Input { module, node, event, id, body, .. }) => (
                module.as_str(),
                event.as_str(),
                node.as_ref().map(NodeName::as_str),
                id.as_ref().map(EventId::as_str),
                body,
            ),
            Err(Misnamed { module, event, node, id, body, .. }) => {
                (module.as_str(), event.as_str(), node.as_deref(), id.as_deref(), body)
            }
        };
        // Whole milliseconds are whole numbers.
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

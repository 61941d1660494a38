//! Bounded readings of the dead letters.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::port::{Connection, timeout};
use mesh_core::time::Timestamp;
use mesh_manifest::Inspect;
use serde::Serialize;

use super::{Cursor, Entry, Group, Groups, ScanError, Selection};

/// On RabbitMQ, a replay that starts at the same moment waits 10 s for the messages that a preview
/// holds. A preview must release them well before that.
const TIME_LIMIT: Duration = Duration::from_secs(3);
const SAMPLES_PER_GROUP: usize = 3;
const MAX_BODY_BYTES: usize = 8 * 1024;
/// A page ends with the dead letter that takes it beyond this size.
const PAGE_BYTES: usize = 2 << 20;

/// The result of [`preview`].
#[derive(Debug, Clone, Default, Serialize)]
#[non_exhaustive]
pub struct Preview {
    /// The groups, largest first.
    pub groups: Vec<Group>,
    /// The three oldest dead letters of each group, by the group's ID.
    pub samples: BTreeMap<String, Vec<Sample>>,
    /// Whether some dead letters are not counted, because time ran out or there are too many groups.
    pub is_partial: bool,
}

/// The start of a dead letter. Its text is untrusted.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Sample {
    /// The [ID](Entry::id).
    pub id: String,
    /// The time of dead-lettering, unless the dead letter is unreadable.
    pub time: Option<Timestamp>,
    /// The [error](Entry::error).
    pub error: Option<String>,
    /// The first 8 KiB of the body, with U+FFFD for bytes that are not UTF-8.
    pub body: String,
    /// The number of bytes that follow those.
    pub omitted_bytes: usize,
}

impl Sample {
    fn new(entry: &Entry) -> Self {
        let payload = entry.message.payload();
        let (body, omitted) = payload.split_at(payload.len().min(MAX_BODY_BYTES));
        Self {
            id: entry.id.clone(),
            time: entry.letter.as_ref().ok().map(|letter| letter.time),
            error: entry.error(),
            body: String::from_utf8_lossy(body).into_owned(),
            omitted_bytes: omitted.len(),
        }
    }
}

/// Groups as many dead letters as can be read in 3 s, oldest first, and keeps some of their bodies
/// if `grant` allows that.
///
/// # Errors
/// Returns [`ScanError`] if the broker fails, or another client keeps reading RabbitMQ's queue.
pub async fn preview(controller: &Connection, grant: Inspect) -> Result<Preview, ScanError> {
    let selection = Selection::default();
    let mut cursor = Cursor::open(controller, &selection).await?;
    let mut groups = Groups::default();
    let mut samples = BTreeMap::<String, Vec<Sample>>::new();
    let read = async {
        while let Some(entry) = cursor.next().await? {
            let entry = entry.visible_with(grant);
            let Some(group) = groups.add(&entry) else { continue };
            let kept = samples.entry(group.id.clone()).or_default();
            if kept.len() < SAMPLES_PER_GROUP {
                kept.push(Sample::new(&entry));
            }
        }
        Ok::<(), ScanError>(())
    };
    let finished = timeout(&**controller.clock(), TIME_LIMIT, read).await.transpose()?;
    cursor.close().await?;
    let is_partial = finished.is_none() || groups.ungrouped() > 0;
    let groups = groups.largest_first().into_iter().cloned().collect();
    Ok(Preview { groups, samples, is_partial })
}

/// The result of [`page`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Page {
    /// The selected dead letters, oldest first.
    pub entries: Vec<Entry>,
    /// The `after` of the next page, if there may be one.
    pub next: Option<u64>,
}

/// Reads the dead letters after the position `after` until it has selected about 2 MiB, or on NATS
/// for 3 s. They have their events' headers and bodies if `with_events` is set and `grant` allows it.
///
/// # Errors
/// The errors of [`preview`].
pub async fn page(
    controller: &Connection,
    selection: &Selection,
    after: u64,
    grant: Inspect,
    with_events: bool,
) -> Result<Page, ScanError> {
    // The cursor would skip other dead letters without a time limit, so it gets only the IDs.
    let lookup = Selection { ids: selection.ids.clone(), ..Selection::default() };
    let mut cursor = Cursor::open(controller, &lookup).await?;
    cursor.seek(after);
    // A queue is always read to its end. RabbitMQ would put a part of it back behind the rest.
    let can_stop = controller.log().is_some();
    let deadline = controller.clock().monotonic() + TIME_LIMIT;
    let mut page = Page::default();
    let mut bytes = 0;
    while let Some(entry) = cursor.next().await? {
        if cursor.position() <= after || page.next.is_some() {
            continue;
        }
        let entry = if with_events { entry } else { entry.without_event() }.visible_with(grant);
        if selection.matches(&entry) {
            bytes += entry.message.headers().wire_bytes() + entry.message.payload().len();
            page.entries.push(entry);
        }
        if bytes >= PAGE_BYTES || can_stop && controller.clock().monotonic() >= deadline {
            page.next = Some(cursor.position());
            if can_stop {
                break;
            }
        }
    }
    cursor.close().await?;
    Ok(page)
}

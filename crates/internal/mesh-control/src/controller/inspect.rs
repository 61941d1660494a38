//! Lets people inspect the mesh through the catalogue (protocol §6).
//!
//! A call never waits for the broker. It only looks up or queues a *reading*, and its caller polls.
//!
//! ```text
//!   a call ──▶ queued ──────────────▶ taken ──────────────▶ taken, only for callers ──▶ removed
//!                      one at a time         after `FRESH`   that have its ID
//! ```
//!
//! The load on the broker therefore does not depend on the number of calls. Each person can queue
//! one reading, so the queue is bounded, and people take turns.

use std::time::Duration;

use mesh_core::catalog::{InspectRequest, ReadingPart};
use mesh_core::name::PersonName;
use mesh_manifest::Inspect;
use parking_lot::Mutex;
use serde_json::Value;

use super::{Controller, PortError};

/// How long a reading answers new requests.
const FRESH: Duration = Duration::from_secs(1);
/// How long a reading is kept after the last request for it.
const RETENTION: Duration = Duration::from_secs(30);
const MAX_TAKEN: usize = 12;
const MAX_READING_BYTES: usize = 8 << 20;
const PART_BYTES: usize = 64 << 10;
/// The pause after a reading is as long as the reading took, within these bounds.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// The readings, in the order in which they were queued.
#[derive(Default)]
pub(super) struct Readings(Vec<Reading>);

struct Reading {
    /// Random, so that a caller never joins parts from before and after a restart.
    id: u32,
    person: PersonName,
    grant: Inspect,
    query: Value,
    last_request: Duration,
    taken: Option<Taken>,
}

struct Taken {
    time: Duration,
    text: Result<String, String>,
}

impl Readings {
    /// Answers a call from `person`, who has `grant`.
    pub(super) fn request(
        &mut self,
        person: PersonName,
        grant: Inspect,
        InspectRequest { query, reading: id, offset }: InspectRequest,
        now: Duration,
    ) -> Result<ReadingPart, PortError> {
        let found = self.0.iter_mut().find(|reading| {
            let is_fresh = reading.taken.as_ref().is_none_or(|taken| now < taken.time + FRESH);
            // The ID is no secret, so the grant must match as well.
            reading.grant == grant
                && reading.query == query
                && id.map_or(is_fresh, |id| id == reading.id)
        });
        if let Some(reading) = found {
            reading.last_request = now;
            return reading.part(offset);
        }
        if id.is_some() {
            return Err("the reading has expired; try again".into());
        }
        if self.0.iter().any(|reading| reading.person == person && reading.taken.is_none()) {
            return Ok(ReadingPart::default());
        }
        let id = rand::random();
        self.0.push(Reading { id, person, grant, query, last_request: now, taken: None });
        Ok(ReadingPart { reading: Some(id), ..ReadingPart::default() })
    }

    /// Makes room for another reading.
    fn evict(&mut self, now: Duration) {
        self.0.retain(|reading| now < reading.last_request + RETENTION);
        let taken = || self.0.iter().enumerate().filter(|(_, reading)| reading.taken.is_some());
        if taken().count() >= MAX_TAKEN
            && let Some((index, _)) = taken().min_by_key(|(_, reading)| reading.last_request)
        {
            self.0.remove(index);
        }
    }

    fn next_queued(&mut self) -> Option<&mut Reading> {
        self.0.iter_mut().find(|reading| reading.taken.is_none())
    }
}

impl Reading {
    fn part(&self, offset: usize) -> Result<ReadingPart, PortError> {
        let mut part = ReadingPart { reading: Some(self.id), ..ReadingPart::default() };
        if let Some(taken) = &self.taken {
            let text = taken.text.as_ref().map_err(String::clone)?;
            let rest = text.get(offset..).ok_or("invalid offset")?;
            part.text = rest[..rest.floor_char_boundary(PART_BYTES)].to_owned();
            part.done = part.text.len() == rest.len();
        }
        Ok(part)
    }
}

impl Controller {
    /// Takes the queued readings. It never returns.
    pub(super) async fn take_readings(&self, readings: &Mutex<Readings>) {
        loop {
            let start = self.clock().monotonic();
            readings.lock().evict(start);
            let next = readings.lock().next_queued().map(|it| (it.query.clone(), it.grant));
            if let Some((query, grant)) = next {
                let text = match self.ports.deployment.inspect(query, grant).await {
                    Ok(text) if text.len() > MAX_READING_BYTES => {
                        Err(format!("the answer exceeds {} MiB", MAX_READING_BYTES >> 20))
                    }
                    result => result.map_err(|error| error.to_string()),
                };
                // Calls only append to the queue, so its head is still the same.
                if let Some(reading) = readings.lock().next_queued() {
                    reading.taken = Some(Taken { time: self.clock().monotonic(), text });
                }
            }
            let elapsed = self.clock().monotonic().saturating_sub(start);
            self.clock().sleep(elapsed.clamp(MIN_PAUSE, MAX_PAUSE)).await;
        }
    }
}

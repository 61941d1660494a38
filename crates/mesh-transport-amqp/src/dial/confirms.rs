//! Publisher confirms, read from the broker's frames (decision 0119).
//!
//! A broker numbers the messages of a channel from 1, and acknowledges or refuses one number, or all up to one.
//! What it says is *noted* before the client reads it, and *told* when the client has handled it: who is told may
//! close the channel, and the client would take a confirmation on a closed channel for a violation.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::{io, mem};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::farewell::reason;
use super::outlet::CLOSE_OK;
use super::sift::CLOSE;

/// Class and method of `basic.ack` and `basic.nack`.
const ACK: [u8; 4] = [0, 60, 0, 80];
const NACK: [u8; 4] = [0, 60, 0, 120];

/// Whether the broker has taken a message; or why it will never say.
pub(crate) type Verdict = lapin::Result<bool>;

/// Of one connection.
#[derive(Debug, Default)]
pub(crate) struct Confirms(Mutex<Channels>);

#[derive(Debug, Default)]
struct Channels {
    ledgers: FxHashMap<u16, Weak<Ledger>>,
    noted: Vec<(Arc<Ledger>, Word)>,
    ended: Option<lapin::Error>,
}

/// The messages of one channel that wait for their confirmation.
#[derive(Debug)]
pub(crate) struct Ledger(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    /// The number of the last one sent.
    sent: u64,
    /// By their numbers, which rise.
    waiting: VecDeque<(u64, oneshot::Sender<Verdict>)>,
    closed: Option<lapin::Error>,
}

/// What the broker says on a channel.
#[derive(Debug)]
enum Word {
    Confirm { taken: bool, first: u64, last: u64 },
    Close(lapin::Error),
}

/// Of a channel whose end has no better words.
pub(crate) fn unexplained() -> lapin::Error {
    io::Error::other("the channel or its connection was lost").into()
}

impl Word {
    fn read(payload: &[u8], ledger: &Ledger) -> Option<Self> {
        let (&method, rest) = payload.split_first_chunk()?;
        match method {
            ACK | NACK => {
                let (&tag, flags) = rest.split_first_chunk()?;
                let multiple = flags.first()? & 1 == 1;
                let (first, last) = match u64::from_be_bytes(tag) {
                    tag if !multiple => (tag, tag),
                    0 => (0, u64::MAX),
                    tag => (0, tag),
                };
                // It can't mean what is sent between now and when it is told.
                let last = last.min(ledger.0.lock().sent);
                (first <= last).then_some(Self::Confirm { taken: method == ACK, first, last })
            }
            CLOSE | CLOSE_OK => Some(Self::Close(reason(rest).unwrap_or_else(unexplained))),
            _ => None,
        }
    }
}

impl Confirms {
    /// For a channel on which nothing was published yet, and nothing will be but through it.
    pub(crate) fn open(&self, channel: u16) -> Arc<Ledger> {
        let mut channels = self.0.lock();
        let entries = Entries { closed: channels.ended.clone(), ..Entries::default() };
        let ledger = Arc::new(Ledger(Mutex::new(entries)));
        channels.ledgers.retain(|_, ledger| ledger.strong_count() > 0);
        channels.ledgers.insert(channel, Arc::downgrade(&ledger));
        ledger
    }

    /// Looks at the payload of a method frame; whether there is something to tell.
    pub(super) fn note(&self, channel: u16, payload: &[u8]) -> bool {
        let mut channels = self.0.lock();
        let ledger = channels.ledgers.get(&channel).and_then(Weak::upgrade);
        let Some(ledger) = ledger else { return false };
        let Some(word) = Word::read(payload, &ledger) else { return false };
        channels.noted.push((ledger, word));
        true
    }

    /// Tells what was noted.
    pub(super) fn tell(&self) {
        self.0.lock().tell();
    }

    /// The connection is over. The first reason counts.
    pub(crate) fn end(&self, why: lapin::Error) {
        let mut channels = self.0.lock();
        channels.tell();
        let why = channels.ended.get_or_insert(why).clone();
        for ledger in channels.ledgers.drain().filter_map(|(_, ledger)| ledger.upgrade()) {
            ledger.tell(Word::Close(why.clone()));
        }
    }
}

impl Channels {
    fn tell(&mut self) {
        self.noted.drain(..).for_each(|(ledger, word)| ledger.tell(word));
    }
}

impl Ledger {
    /// Enters the message that `send` hands to the client, which is told its number. One at a time: numbers are
    /// in the order of the wire.
    ///
    /// # Errors
    /// Why the channel is closed, or why `send` failed, which closes it for those that follow.
    pub(crate) fn enter(
        &self,
        send: impl FnOnce(u64) -> lapin::Result<()>,
    ) -> lapin::Result<oneshot::Receiver<Verdict>> {
        let mut entries = self.0.lock();
        if let Some(why) = &entries.closed {
            return Err(why.clone());
        }
        let number = entries.sent + 1;
        send(number).inspect_err(|why| entries.closed = Some(why.clone()))?;
        let (sender, verdict) = oneshot::channel();
        entries.sent = number;
        entries.waiting.push_back((number, sender));
        Ok(verdict)
    }

    fn tell(&self, word: Word) {
        let mut entries = self.0.lock();
        let (meant, verdict) = match word {
            Word::Confirm { taken, first, last } => {
                let from = entries.waiting.partition_point(|(number, _)| *number < first);
                let to = entries.waiting.partition_point(|(number, _)| *number <= last);
                (entries.waiting.drain(from..to).collect(), Ok(taken))
            }
            Word::Close(why) => {
                entries.closed.get_or_insert_with(|| why.clone());
                (mem::take(&mut entries.waiting), Err(why))
            }
        };
        // Who is told publishes the next one.
        drop(entries);
        for (_, sender) in meant {
            // Nobody waits where the runtime has ended.
            let _ = sender.send(verdict.clone());
        }
    }
}

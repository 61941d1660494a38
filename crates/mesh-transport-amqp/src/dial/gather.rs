//! Many messages in one write, while many wait for their confirmation anyway.
//!
//! Confirmations come in bursts, and so does what is published next. The client's thread would be woken for every
//! few messages of a burst, write them, and wake their publishers. It pauses instead, and writes them together.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::io::{AsyncRead, AsyncWrite};

use crate::fate::Fate;

/// While fewer wait for their confirmation, nothing is held back.
const MANY: usize = 32;
/// So many bytes are worth a write.
const ENOUGH: usize = 256 * 1024;

/// 2 µs for each that waits, half a millisecond at most: a small part of what a broker takes for those.
fn pause(bytes: usize, unconfirmed: usize) -> Option<Duration> {
    let pause = Duration::from_micros(2 * unconfirmed.min(256) as u64);
    (unconfirmed >= MANY && bytes < ENOUGH).then_some(pause)
}

/// See the module. Only for the client's own thread, which it blocks.
#[derive(Debug)]
pub(super) struct Gather<S> {
    stream: S,
    /// Who counts the unconfirmed. Nobody for a connection that does not publish.
    fate: Option<Arc<Fate>>,
    /// Whether what is to be written next has had its pause.
    paused: bool,
}

impl<S> Gather<S> {
    pub(super) const fn new(stream: S, fate: Option<Arc<Fate>>) -> Self {
        Self { stream, fate, paused: false }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gather<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        let fate = self.fate.as_ref().filter(|_| !self.paused);
        if let Some(pause) = fate.and_then(|fate| pause(buffer.len(), fate.unconfirmed())) {
            // No timer: a thread that waited for one would be woken by each message, too.
            std::thread::sleep(pause);
            self.paused = true;
            // The client comes again, with all that it has by now.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let wrote = Pin::new(&mut self.stream).poll_write(context, buffer);
        self.paused = wrote.is_pending();
        wrote
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Gather<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{AsyncWriteExt as _, FutureExt as _};

    use super::*;

    #[test]
    fn nothing_waits_while_few_do_or_much_is_there_and_nothing_long() {
        assert_eq!((pause(1, MANY - 1), pause(ENOUGH, MANY)), (None, None));
        assert_eq!(pause(1, usize::MAX), Some(Duration::from_micros(512)));
    }

    #[test]
    fn what_has_had_its_pause_is_written() {
        let fate = Arc::new(Fate::new(MANY));
        let _places: Vec<_> = (0..MANY).map(|_| fate.place().now_or_never()).collect();
        let mut gather = Gather::new(Vec::new(), Some(fate));
        let wrote = ["a", "ab", "c", "cd"]
            .map(|text| gather.write(text.as_bytes()).now_or_never().is_some());
        assert_eq!((wrote, &*gather.stream), ([false, true, false, true], &b"abcd"[..]));
    }
}

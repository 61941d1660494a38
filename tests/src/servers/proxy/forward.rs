//! Forwards one direction of a connection, subject to the injected faults.

use std::future::pending;
use std::io;

use tokio::io::AsyncWriteExt;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::control::{Gate, IoAttempt};
use super::{Direction, Shared};

/// The maximum number of reads that wait for their delay.
const MAX_CHUNKS: usize = 1024;
const CHUNK_SIZE: usize = 16 * 1024;

/// Forwards bytes until the sender or the test closes this direction. An error resets the
/// connection.
pub(super) async fn run(
    reader: ReadHalf<'_>,
    mut writer: WriteHalf<'_>,
    direction: Direction,
    shared: &Shared,
) -> io::Result<()> {
    let mut read_gate = shared.control.gate(direction);
    let mut write_gate = shared.control.gate(direction);
    let (sender, mut chunks) = mpsc::channel(MAX_CHUNKS);
    let receive = async move {
        let mut chunk = vec![0; CHUNK_SIZE];
        loop {
            // The end, or an error, follows the bytes before it.
            let count = read(&reader, &mut chunk, &mut read_gate).await;
            let bytes = count.map(|count| count.map(|count| chunk[..count].to_vec()));
            let is_last = !matches!(bytes, Ok(Some(_)));
            if sender.send((Instant::now() + read_gate.delay(), bytes)).await.is_err() || is_last {
                return pending().await;
            }
        }
    };
    let send = async {
        while let Some((due, bytes)) = chunks.recv().await
            && let Some(bytes) = bytes?
        {
            let due = Instant::max(due, Instant::now() + write_gate.transfer_time(bytes.len()));
            if due > Instant::now() {
                sleep_until(due).await;
            }
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let Some(written) = write(&writer, rest, &mut write_gate).await? else {
                    return writer.shutdown().await;
                };
                rest = &rest[written..];
            }
        }
        writer.shutdown().await
    };
    tokio::select! {
        result = send => result,
        never = receive => never,
    }
}

/// Reads a chunk and returns its length, or `None` if this direction is closed.
async fn read(
    reader: &ReadHalf<'_>,
    chunk: &mut [u8],
    gate: &mut Gate,
) -> io::Result<Option<usize>> {
    loop {
        match gate.try_io(|| reader.try_read(chunk)) {
            IoAttempt::Done(Ok(0)) | IoAttempt::Closed => return Ok(None),
            IoAttempt::Done(Ok(count)) => return Ok(Some(count)),
            IoAttempt::Done(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => {
                return Err(error);
            }
            IoAttempt::Done(Err(_)) => tokio::select! {
                ready = reader.readable() => ready?,
                () = gate.changed() => {}
            },
            IoAttempt::Stalled => gate.changed().await,
        }
    }
}

/// Returns the number of bytes written, or `None` if this direction is closed.
async fn write(writer: &WriteHalf<'_>, rest: &[u8], gate: &mut Gate) -> io::Result<Option<usize>> {
    loop {
        match gate.try_io(|| writer.try_write(rest)) {
            IoAttempt::Closed => return Ok(None),
            IoAttempt::Done(Ok(count)) => return Ok(Some(count)),
            IoAttempt::Done(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => {
                return Err(error);
            }
            IoAttempt::Done(Err(_)) => tokio::select! {
                ready = writer.writable() => ready?,
                () = gate.changed() => {}
            },
            IoAttempt::Stalled => gate.changed().await,
        }
    }
}

//! Forwards one direction of a connection, subject to the injected faults.

use std::io;

use tokio::io::AsyncWriteExt;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::sleep;

use super::control::{Gate, IoAttempt};
use super::{Direction, Shared};

/// The maximum number of buffered bytes.
const CHUNK_SIZE: usize = 16 * 1024;

/// Forwards bytes until the sender or the test closes this direction. An error resets the
/// connection.
pub(super) async fn run(
    reader: ReadHalf<'_>,
    mut writer: WriteHalf<'_>,
    direction: Direction,
    shared: &Shared,
) -> io::Result<()> {
    let mut gate = shared.control.gate(direction);
    let mut chunk = vec![0; CHUNK_SIZE];
    while let Some(count) = read(&reader, &mut chunk, &mut gate).await? {
        let delay = gate.delay();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let mut rest = &chunk[..count];
        while !rest.is_empty() {
            let Some(written) = write(&writer, rest, &mut gate).await? else {
                return writer.shutdown().await;
            };
            rest = &rest[written..];
        }
    }
    writer.shutdown().await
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

//! Opens standard input and output.
//!
//! Tokio's `stdin` and `stdout` pass each read and write to another thread. On a busy machine each
//! such thread waits for a core, which delays every event. The clients connect pipes (Python) or
//! Unix sockets (Node.js), which need no thread.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::net::unix::pipe::{Receiver, Sender};

pub(crate) fn input() -> io::Result<Box<dyn AsyncRead + Send + Unpin>> {
    Ok(match Stream::of(io::stdin())? {
        Stream::Pipe(file) => Box::new(Receiver::from_file(file)?),
        Stream::Socket(socket) => Box::new(socket),
        Stream::Other => Box::new(tokio::io::stdin()),
    })
}

pub(crate) fn output() -> io::Result<Box<dyn AsyncWrite + Send + Unpin>> {
    Ok(match Stream::of(io::stdout())? {
        Stream::Pipe(file) => Box::new(Sender::from_file(file)?),
        Stream::Socket(socket) => Box::new(socket),
        Stream::Other => Box::new(tokio::io::stdout()),
    })
}

enum Stream {
    Pipe(File),
    Socket(UnixStream),
    /// A file cannot be polled, and a terminal must stay blocking for the shell.
    Other,
}

impl Stream {
    fn of(stream: impl AsFd) -> io::Result<Self> {
        let file = File::from(stream.as_fd().try_clone_to_owned()?);
        let kind = file.metadata()?.file_type();
        if kind.is_fifo() {
            return Ok(Self::Pipe(file));
        }
        if !kind.is_socket() {
            return Ok(Self::Other);
        }
        let socket = std::os::unix::net::UnixStream::from(OwnedFd::from(file));
        socket.set_nonblocking(true)?;
        UnixStream::from_std(socket).map(Self::Socket)
    }
}

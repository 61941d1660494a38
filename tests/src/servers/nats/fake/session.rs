//! One connection to the fake server.

use std::io;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio::sync::broadcast::error::RecvError;

use super::{ClientActivity, Shared};
use crate::servers::nats::RawMessage;
use crate::servers::nats::wire::{Frame, Wire, protocol_error};

pub(super) async fn run(stream: TcpStream, id: u64, shared: Arc<Shared>) {
    if report(&shared, ClientActivity::Opened(id)).await.is_err() {
        return;
    }
    // Ignore disconnects that were requested before this connection opened.
    let mut disconnect = shared.disconnect.clone();
    disconnect.mark_unchanged();
    // The result is irrelevant, because tests only inspect the recorded events.
    tokio::select! {
        _ = serve(stream, &shared) => {}
        _ = disconnect.changed() => {}
    }
    let _ = report(&shared, ClientActivity::Closed(id)).await;
}

async fn serve(stream: TcpStream, shared: &Shared) -> io::Result<()> {
    // Subscribe before sending INFO, so that no later broadcast is missed.
    let mut outgoing = shared.outgoing.subscribe();
    let info_line = shared.config.info_line(shared.address);
    let mut wire = match &shared.acceptor {
        None => {
            let mut plain = Wire::new(stream);
            plain.write(info_line.as_bytes()).await?;
            plain
        }
        Some(acceptor) => {
            let mut plain = Wire::new(stream);
            let handshake_first = shared.config.handshake_first;
            if !handshake_first {
                plain.write(info_line.as_bytes()).await?;
            }
            let mut tls = match acceptor.accept(plain.into_stream()?).await {
                Ok(stream) => Wire::new(stream),
                Err(error) => {
                    return report(shared, ClientActivity::TlsFailed(error.to_string())).await;
                }
            };
            report(shared, ClientActivity::TlsEstablished).await?;
            if handshake_first {
                tls.write(info_line.as_bytes()).await?;
            }
            tls
        }
    };
    let mut pongs = shared.config.pongs;
    loop {
        tokio::select! {
            frame = wire.read_frame() => match frame? {
                None => return Ok(()),
                Some(frame) if frame.split().0 == "PING" => {
                    if pongs > 0 {
                        pongs -= 1;
                        wire.write(b"PONG\r\n").await?;
                    }
                }
                Some(frame) => handle_frame(&mut wire, frame, shared).await?,
            },
            received = outgoing.recv() => match received {
                Ok(bytes) => wire.write(&bytes).await?,
                Err(RecvError::Closed) => return Ok(()),
                Err(RecvError::Lagged(_)) => return Err(protocol_error("broadcast buffer overflowed")),
            },
        }
    }
}

async fn handle_frame(wire: &mut Wire, frame: Frame, shared: &Shared) -> io::Result<()> {
    let (verb, rest) = frame.split();
    let event = match verb.as_str() {
        "PONG" => return Ok(()),
        "CONNECT" => match serde_json::from_str(rest) {
            Ok(fields) => ClientActivity::Connect(fields),
            Err(_) => ClientActivity::Line(frame.line),
        },
        "PUB" | "HPUB" => ClientActivity::Publish(parse_publish(&verb, rest, &frame)?),
        _ => ClientActivity::Line(frame.line),
    };
    let connect_error =
        matches!(event, ClientActivity::Connect(_)).then_some(shared.config.connect_error.as_ref());
    report(shared, event).await?;
    if let Some(reason) = connect_error.flatten() {
        wire.write(format!("-ERR '{reason}'\r\n").as_bytes()).await?;
        wire.close().await?;
        return Err(protocol_error("login rejected"));
    }
    Ok(())
}

/// Parses `PUB subject [reply] size` or `HPUB subject [reply] headers size`.
fn parse_publish(verb: &str, rest: &str, frame: &Frame) -> io::Result<RawMessage> {
    let mut words: Vec<&str> = rest.split_whitespace().collect();
    words.pop();
    let headers = if verb == "HPUB" { words.pop() } else { Some("0") };
    let [subject, reply @ ..] = words.as_slice() else {
        return Err(protocol_error("publish has no subject"));
    };
    RawMessage::from_publish(subject, reply.first().copied(), headers, frame)
}

/// Records an event, waiting if the buffer is full.
async fn report(shared: &Shared, event: ClientActivity) -> io::Result<()> {
    shared.events.send(event).await.map_err(|_| protocol_error("the fake server was dropped"))
}

//! Labels a module's output, and keeps the most recent part of it.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, PipeWriter, Read as _, Write as _};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use mesh_core::credential::Secret;
use mesh_core::port::Clock as _;
use mesh_core::text::needs_escape;
use mesh_secrets::read_credential;
use mesh_transport_util::SystemClock;
use parking_lot::Mutex;

use crate::host::{Output, Process};
use crate::messages::MAX_OUTPUT_BYTES;

/// A longer line is passed on in several parts.
const MAX_LINE_BYTES: u64 = 64 * 1024;
/// Only the start of a longer line is kept, so that it does not displace all others.
const MAX_KEPT_LINE_BYTES: usize = 1024;
/// Hiding a shorter text would mostly hide other things.
const MIN_SECRET_BYTES: usize = 4;

/// The last [`MAX_OUTPUT_BYTES`] that a module's processes have written.
#[derive(Debug, Default)]
pub(super) struct RecentOutput {
    lines: VecDeque<String>,
    bytes: usize,
    /// The number of lines since the latest start, including those that have been discarded.
    since_start: usize,
}

impl RecentOutput {
    fn push(&mut self, line: &str) {
        let kept = &line[..line.floor_char_boundary(MAX_KEPT_LINE_BYTES)];
        let line = kept.replace(char::is_control, " ") + "\n";
        self.bytes += line.len();
        self.lines.push_back(line);
        self.since_start = self.since_start.saturating_add(1);
        while self.bytes > MAX_OUTPUT_BYTES {
            self.bytes -= self.lines.pop_front().map_or(0, |oldest| oldest.len());
        }
    }

    pub(super) fn read(&self) -> Output {
        let start = self.lines.len().saturating_sub(self.since_start);
        Output {
            earlier: self.lines.range(..start).map(String::as_str).collect(),
            latest: self.lines.range(start..).map(String::as_str).collect(),
        }
    }
}

/// Returns a pipe for a new process, and the thread that copies its lines to `recent` and, labelled,
/// to the host's standard error. The thread ends when every writer has closed the pipe.
///
/// It is a thread because the host's standard error can block, which must delay only the module.
pub(super) fn capture(
    process: &Process,
    recent: Arc<Mutex<RecentOutput>>,
) -> io::Result<(PipeWriter, JoinHandle<()>)> {
    let (reader, writer) = io::pipe()?;
    let name = process.name.clone();
    let mut secrets = Vec::from_iter(process.secrets.values().cloned());
    let credential = read_credential(&process.credential).ok();
    secrets.extend(credential.and_then(|it| Some(it.url().server()?.login()?.password().clone())));
    {
        let mut recent = recent.lock();
        let now = SystemClock::new().now();
        recent.push(&format!("-- version {} started at {now} --", process.version));
        recent.since_start = 0;
    }
    let thread = thread::Builder::new().spawn(move || {
        let mut reader = BufReader::new(reader);
        let mut bytes = Vec::new();
        while let Ok(1..) = reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut bytes) {
            let line = plain_text(&redact(String::from_utf8_lossy(&bytes).trim_end(), &secrets));
            recent.lock().push(&line);
            // A closed standard error must not stop the module.
            let _ = io::stderr().write_all(format!("{name} | {line}\n").as_bytes());
            bytes.clear();
        }
    })?;
    Ok((writer, thread))
}

/// Removes the `ESC [ … m` sequences that many loggers write even to a pipe, and blanks the other
/// control characters, with which a module could command the operator's terminal.
fn plain_text(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let first = parts.next().unwrap_or_default();
    let is_parameter = |it: char| it.is_ascii_digit() || it == ';';
    let rest = parts.map(|it| it.trim_start_matches(is_parameter).strip_prefix('m').unwrap_or(it));
    String::from_iter([first].into_iter().chain(rest))
        .replace(|it| needs_escape(it) && it != '\t', " ")
}

fn redact(line: &str, secrets: &[Secret]) -> String {
    let parts = secrets.iter().flat_map(|secret| secret.expose().lines().map(str::trim));
    let parts = parts.filter(|part| part.len() >= MIN_SECRET_BYTES);
    // All are found before any is replaced, because one secret can contain or overlap another.
    let mut found = Vec::from_iter(parts.flat_map(|part| line.match_indices(part)));
    found.extend(url_passwords(line));
    found.sort_unstable();
    let mut redacted = String::new();
    let mut position = 0;
    for (start, part) in found {
        if start >= position {
            redacted.extend([&line[position..start], "[redacted]"]);
        }
        position = position.max(start + part.len());
    }
    redacted + &line[position..]
}

/// Finds the password of each URL, with its position. This also covers the credentials and grants
/// that a module receives after it has started.
fn url_passwords(line: &str) -> impl Iterator<Item = (usize, &str)> {
    line.match_indices("://").filter_map(|(position, separator)| {
        let start = position + separator.len();
        let authority = line[start..].split(['/', '"', ' ']).next()?;
        let (user, password) = authority.rsplit_once('@')?.0.split_once(':')?;
        Some((start + user.len() + 1, password))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_that_contains_another_is_hidden_whole() {
        let secrets = ["shop", "postgres://shop:s3cr3t@db"].map(Secret::new);
        let line = "shop uses postgres://shop:s3cr3t@db now";
        assert_eq!(redact(line, &secrets), "[redacted] uses [redacted] now");
    }

    #[test]
    fn password_of_any_url_is_hidden() {
        let line = r#"{"url":"tls://a.n1:s3cr3t@bus:4222"} amqps://b:s3cr3t@h/v http://h:80/a@b"#;
        assert_eq!(redact(line, &[]), line.replace("s3cr3t", "[redacted]"));
    }

    #[test]
    fn output_cannot_command_a_terminal() {
        let line = "\x1b[1mred\x1b[0m\t\x1b]52;c;eA==\x07\r\u{9b}2J";
        assert_eq!(plain_text(line), "red\t ]52;c;eA==   2J");
    }

    #[test]
    fn output_is_bounded() {
        let mut recent = RecentOutput::default();
        (0..100).for_each(|_| recent.push(&"é".repeat(5000)));
        recent.push("last\tline");
        let text = recent.read().latest;
        assert!((MAX_OUTPUT_BYTES / 2..=MAX_OUTPUT_BYTES).contains(&text.len()));
        assert!(text.ends_with("é\nlast line\n"), "{text}");
    }
}

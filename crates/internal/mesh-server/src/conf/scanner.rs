//! A character scanner that tracks the line and column.

use super::ConfError;

#[derive(Clone)]
pub(super) struct Scanner<'a> {
    text: &'a str,
    offset: usize,
    line: u32,
    /// The byte offset of the current line.
    line_start: usize,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text, offset: 0, line: 1, line_start: 0 }
    }

    pub(super) fn line(&self) -> u32 {
        self.line
    }

    /// Returns the unconsumed input.
    pub(super) fn rest(&self) -> &'a str {
        self.text.get(self.offset..).unwrap_or_default()
    }

    pub(super) fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    pub(super) fn next(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.offset += next.len_utf8();
        if next == '\n' {
            self.line += 1;
            self.line_start = self.offset;
        }
        Some(next)
    }

    /// Consumes the next character if it is `expected`, and returns whether it did.
    pub(super) fn take(&mut self, expected: char) -> bool {
        let found = self.peek() == Some(expected);
        if found {
            self.next();
        }
        found
    }

    /// Consumes and returns the longest prefix whose characters satisfy `predicate`.
    pub(super) fn take_while(&mut self, mut predicate: impl FnMut(char) -> bool) -> &'a str {
        let rest = self.rest();
        let before = self.offset;
        while self.peek().is_some_and(&mut predicate) {
            self.next();
        }
        rest.get(..self.offset - before).unwrap_or_default()
    }

    /// Skips spaces and tabs.
    pub(super) fn skip_blanks(&mut self) {
        self.take_while(|c| matches!(c, ' ' | '\t'));
    }

    /// Skips a comment up to the end of its line, and returns whether there was one.
    pub(super) fn skip_comment(&mut self) -> bool {
        let found = self.rest().starts_with('#') || self.rest().starts_with("//");
        if found {
            self.take_while(|c| !is_newline(c));
        }
        found
    }

    /// Skips whitespace, newlines and comments.
    pub(super) fn skip_trivia(&mut self) {
        loop {
            self.take_while(is_space);
            if !self.skip_comment() {
                return;
            }
        }
    }

    pub(super) fn error(&self, message: impl Into<String>) -> ConfError {
        let before = self.text.get(self.line_start..self.offset).unwrap_or_default();
        let column = u32::try_from(before.chars().count()).unwrap_or(u32::MAX).saturating_add(1);
        ConfError { line: self.line, column, message: message.into() }
    }

    /// Returns an "expected …, found …" error for the current position.
    pub(super) fn expected(&self, description: &str) -> ConfError {
        match self.peek() {
            None => self.error(format!("expected {description}, found end of file")),
            Some(other) => self.error(format!("expected {description}, found {other:?}")),
        }
    }
}

pub(super) fn is_newline(c: char) -> bool {
    matches!(c, '\n' | '\r')
}

pub(super) fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t') || is_newline(c)
}

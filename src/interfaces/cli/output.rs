//! Prints lines, aligned tables and JSON to standard output. A broken pipe ends the command.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};

use serde::Serialize;

use crate::control::failure::{CommandError, CommandExitCode, CommandResult};

/// Standard output.
#[derive(Debug)]
pub(super) struct CommandOutput(io::Stdout);

impl CommandOutput {
    pub(super) fn new() -> Self {
        Self(io::stdout())
    }

    /// Prints a line.
    pub(super) fn line(&mut self, text: impl Display) -> CommandResult<()> {
        let mut out = self.0.lock();
        writeln!(out, "{text}")
            .and_then(|()| out.flush())
            .map_err(|e| match e.kind() {
                io::ErrorKind::BrokenPipe => CommandError::new(CommandExitCode::BrokenPipe, e),
                _ => CommandError::failed(format!("standard output: {e}")),
            })
    }

    /// Prints a user's text as a line: unchanged into a pipe, and without control characters on a
    /// terminal.
    pub(super) fn content(&mut self, text: &str) -> CommandResult<()> {
        match self.0.is_terminal() {
            true => text
                .split('\n')
                .try_for_each(|line| self.line(sanitize(line))),
            false => self.line(text),
        }
    }

    /// Prints a JSON object with the format version `v`. Nests the value under `key`, if given.
    pub(super) fn json(&mut self, key: Option<&str>, value: &impl Serialize) -> CommandResult<()> {
        let bug = |e| CommandError::bug(format!("no JSON: {e}"));
        let value = serde_json::to_value(value).map_err(bug)?;
        let mut object = match (key, value) {
            (None, serde_json::Value::Object(o)) => o,
            (key, other) => {
                let mut o = serde_json::Map::new();
                o.insert(key.unwrap_or("value").to_owned(), other);
                o
            }
        };
        object.insert("v".to_owned(), 1.into());
        let text = serde_json::to_string_pretty(&object).map_err(bug)?;
        self.line(text)
    }

    /// Prints rows under headings, each column as wide as its widest cell.
    pub(super) fn table(&mut self, headings: &[&str], rows: &[Vec<String>]) -> CommandResult<()> {
        if rows.is_empty() {
            return Ok(());
        }
        self.line(aligned(headings, rows))
    }
}

fn aligned(headings: &[&str], rows: &[Vec<String>]) -> String {
    let mut width: Vec<usize> = headings.iter().map(|h| h.chars().count()).collect();
    for row in rows {
        for (w, cell) in width.iter_mut().zip(row) {
            *w = (*w).max(cell.chars().count());
        }
    }
    let line = |cells: &mut dyn Iterator<Item = &str>| {
        let mut text = String::new();
        for (cell, w) in cells.zip(&width) {
            let w = *w;
            text += &format!("{:<w$}  ", sanitize(cell));
        }
        text.truncate(text.trim_end().len());
        text
    };
    let mut lines = Vec::new();
    if headings.iter().any(|h| !h.is_empty()) {
        lines.push(line(&mut headings.iter().copied()));
    }
    lines.extend(rows.iter().map(|r| line(&mut r.iter().map(String::as_str))));
    lines.join("\n")
}

/// Replaces control characters, so untrusted text cannot send terminal escapes.
pub(super) fn sanitize(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { '?' } else { c })
        .collect()
}

pub(super) use crate::base::calendar::format_utc as time;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_align_and_strip_control_characters() {
        let rows = [
            vec!["a".to_owned(), "bcd".to_owned()],
            vec!["\x1b[31mlong".to_owned(), "e".to_owned()],
        ];
        assert_eq!(
            aligned(&["X", "Y"], &rows),
            "X          Y\na          bcd\n?[31mlong  e"
        );
    }
}

//! Prints lines, tables and JSON to standard output, and notes and questions to standard error.
//!
//! Invariant: only [`print_raw`] passes control characters on, so text from other nodes cannot send
//! terminal escapes. A broken pipe ends the command.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};

use cellfs_base::calendar::format_local;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use clap::builder::styling::AnsiColor;
use serde::Serialize;

use super::cells::hints;

/// Erases the current line of a terminal, for progress that is redrawn in place.
pub(super) const CLEAR_LINE: &str = "\r\x1b[2K";

/// What a colour says about a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tone {
    Good,
    Notice,
    Bad,
}

impl Tone {
    /// Returns the text without control characters, and coloured if standard output shows colours.
    pub(super) fn for_stdout(self, text: &str) -> String {
        self.paint(text, &io::stdout())
    }

    pub(super) fn for_stderr(self, text: &str) -> String {
        self.paint(text, &io::stderr())
    }

    fn paint(self, text: &str, stream: &impl IsTerminal) -> String {
        let style = match self {
            _ if !shows_colours(stream) => return sanitize(text),
            Self::Good => AnsiColor::Green.on_default(),
            Self::Notice => AnsiColor::Yellow.on_default(),
            Self::Bad => AnsiColor::Red.on_default(),
        };
        format!("{style}{}{style:#}", sanitize(text))
    }

    /// Prints a line whose label has the colour.
    pub(super) fn print(self, label: &str, rest: &str) -> CommandResult<()> {
        print_raw(self.for_stdout(label) + &sanitize(rest))
    }
}

/// Returns whether a stream is a terminal whose user has not switched colours off.
pub(super) fn shows_colours(stream: &impl IsTerminal) -> bool {
    stream.is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        && std::env::var_os("TERM").is_none_or(|value| value != "dumb")
}

/// Prints a line as it is.
pub(super) fn print_raw(text: impl Display) -> CommandResult<()> {
    print_bytes(format!("{text}\n").as_bytes())
}

/// Prints all bytes of a reader as they are.
pub(super) fn print_all(mut from: impl io::Read) -> CommandResult<()> {
    let mut buffer = vec![0; 64 << 10];
    while let len @ 1.. = from.read(&mut buffer)? {
        print_bytes(&buffer[..len])?;
    }
    Ok(())
}

fn print_bytes(bytes: &[u8]) -> CommandResult<()> {
    let mut out = io::stdout().lock();
    let written = out.write_all(bytes).and_then(|()| out.flush());
    written.map_err(|e| match e.kind() {
        io::ErrorKind::BrokenPipe => CommandError::new(CommandExitCode::BrokenPipe, e),
        _ => CommandError::failed(format!("standard output: {e}")),
    })
}

/// Prints a line without control characters.
pub(super) fn print_line(text: impl Display) -> CommandResult<()> {
    print_raw(sanitize(&text.to_string()))
}

/// Prints a line whose commands lead to the same cell and volume.
pub(super) fn print_advice(text: &str) -> CommandResult<()> {
    print_line(hints::address(text))
}

/// Prints `TITLE: NAME, NAME`, unless there are no names.
pub(super) fn print_names(title: &str, names: &[String]) -> CommandResult<()> {
    if names.is_empty() {
        Ok(())
    } else {
        print_line(format!("{title}: {}", names.join(", ")))
    }
}

/// Ends a list that omits `count` items, if it omits any.
pub(super) fn print_omitted(count: u64, what: &str) -> CommandResult<()> {
    match count {
        0 => Ok(()),
        _ => print_line(format!("and {count} {what}")),
    }
}

/// Prints the fields of a value as a JSON object, with the format version `v`.
pub(super) fn print_json(value: &impl Serialize) -> CommandResult<()> {
    let bug = |e| CommandError::bug(format!("no JSON: {e}"));
    let mut object = serde_json::to_value(value).map_err(bug)?;
    object["v"] = 1.into();
    print_raw(format_args!("{object:#}"))
}

/// Like [`print_json`], with a list as the only field.
pub(super) fn print_json_list(key: &str, items: &[impl Serialize]) -> CommandResult<()> {
    print_json(&BTreeMap::from([(key, items)]))
}

/// Prints a line without control characters to standard error. The commands in it lead to the same cell.
pub(super) fn print_note(text: impl Display) {
    let text = hints::address(&text.to_string());
    let _ = writeln!(io::stderr(), "{}", sanitize(&text));
}

/// Like [`print_names`], to standard error.
pub(super) fn note_names(title: &str, names: &[String]) {
    if !names.is_empty() {
        print_note(format!("{title}: {}", names.join(", ")));
    }
}

/// Returns whether a person sees questions and can answer them.
pub(super) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks on standard error, and returns whether the answer is yes.
pub(super) fn confirm(question: &str) -> bool {
    let _ = write!(io::stderr(), "{} [y/N] ", sanitize_lines(question));
    let mut answer = String::new();
    let _ = io::stdin().read_line(&mut answer);
    let is_yes = matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes");
    // After Ctrl-D, the error that follows would start in the line of the question.
    if !is_yes && !answer.ends_with('\n') {
        print_note("");
    }
    is_yes
}

/// A table with a row for each `R`, built column by column. It prints nothing without rows.
pub(super) struct TextTable<'a, R> {
    rows: &'a [R],
    /// The headings, and then a line for each row.
    lines: Vec<String>,
}

impl<'a, R> TextTable<'a, R> {
    pub(super) fn new(rows: &'a [R]) -> Self {
        let lines = vec![String::new(); rows.len() + 1];
        Self { rows, lines }
    }

    /// Adds a column that is as wide as its widest cell.
    pub(super) fn column<D: Display>(mut self, heading: &str, cell: impl Fn(&'a R) -> D) -> Self {
        let mut cells = vec![heading.to_owned()];
        cells.extend(self.rows.iter().map(|row| sanitize(&cell(row).to_string())));
        let width = cells
            .iter()
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0);
        for (line, cell) in self.lines.iter_mut().zip(cells) {
            *line += &format!("{cell:<width$}  ");
        }
        self
    }

    /// Adds a column whose cells may be empty.
    pub(super) fn optional<D: Display>(
        self,
        heading: &str,
        cell: impl Fn(&'a R) -> Option<D>,
    ) -> Self {
        self.column(heading, |row| or_text(cell(row), ""))
    }

    pub(super) fn print(self) -> CommandResult<()> {
        self.print_after("")
    }

    /// Prints the table, or else a sentence. That goes to standard error, because scripts test for empty output.
    pub(super) fn print_or(self, when_empty: &str) -> CommandResult<()> {
        if self.rows.is_empty() {
            print_note(when_empty);
        }
        self.print()
    }

    /// Prints the table after an empty line.
    pub(super) fn print_as_section(self) -> CommandResult<()> {
        self.print_after("\n")
    }

    fn print_after(self, prefix: &str) -> CommandResult<()> {
        if self.rows.is_empty() {
            Ok(())
        } else {
            print_raw(format_args!("{prefix}{}", self.render()))
        }
    }

    fn render(&self) -> String {
        let mut lines: Vec<_> = self.lines.iter().map(|line| line.trim_end()).collect();
        if lines[0].is_empty() {
            lines.remove(0);
        }
        lines.join("\n")
    }
}

/// Formats a value, or returns the text for a missing one.
pub(super) fn or_text(value: Option<impl Display>, missing: &str) -> String {
    value.map_or_else(|| missing.to_owned(), |value| value.to_string())
}

/// Replaces control characters, so untrusted text cannot send terminal escapes.
pub(super) fn sanitize(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Like [`sanitize`], for a text of several lines.
pub(super) fn sanitize_lines(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', "?")
}

pub(super) fn short_id(id: &str) -> String {
    id.chars().take(10).collect()
}

/// Formats Unix seconds in the machine's time zone.
pub(super) fn format_time(seconds: impl TryInto<i64>) -> String {
    format_local(seconds.try_into().unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_align_and_strip_control_characters() {
        let rows = [("a", Some("bcd")), ("\x1b[31mlong", None)];
        let table = |x, y| {
            TextTable::new(&rows)
                .column(x, |row| row.0)
                .optional(y, |row| row.1)
        };
        assert_eq!(
            table("X", "Y").render(),
            "X          Y\na          bcd\n?[31mlong"
        );
        assert_eq!(table("", "").render(), "a          bcd\n?[31mlong");
    }
}

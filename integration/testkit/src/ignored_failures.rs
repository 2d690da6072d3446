//! Finds the commands of a shell script whose failure `set -e` ignores.
//!
//! The shell goes on after a failing `A` in `A && B`, and after any command that begins with `!`. Such a
//! list counts only as a condition, before `||`, or at the end of a script, a function or a subshell.
//!
//! The scanner reads valid scripts only, and does not look into a quoted script such as that of `sh -c`. It
//! does not notice that the shell also ignores failures inside a function or a group that stands before `||`.

const OPERATORS: [&str; 9] = ["&&", "||", ";;", ";", "&", "|", "(", ")", "\n"];
/// The words that end a list where a command could begin.
const CLOSING_WORDS: [&str; 8] = ["then", "elif", "else", "fi", "do", "done", "esac", "}"];

/// Panics with the lines and their remedies if a command can fail without ending the script.
#[track_caller]
pub fn check_script(script: &str) {
    let messages = find_ignored_failures(script).join("\n");
    assert!(
        messages.is_empty(),
        "the script ignores a failure:\n{messages}"
    );
}

/// Returns a message for each line on which a command can fail without ending the script.
pub fn find_ignored_failures(script: &str) -> Vec<String> {
    let mut scanner = ScriptScanner {
        rest: script,
        here_documents: Vec::new(),
        ignored: Vec::new(),
    };
    while !scanner.rest.is_empty() {
        scanner.read_list();
    }

    let mut messages = Vec::new();
    for operator in scanner.ignored {
        let offset = operator.as_ptr().addr() - script.as_ptr().addr();
        let index = script[..offset].matches('\n').count();
        let line = script.lines().nth(index).unwrap_or_default().trim();
        let advice = if operator == "!" {
            "`! A` never ends the script; write `if A; then exit 1; fi`"
        } else {
            "a failing A in `A && B` does not end the script; write `A; B`, or `if A; then B; fi`"
        };
        messages.push(format!("line {}: {advice}: {line}", index + 1));
    }
    messages.dedup();
    messages
}

struct ScriptScanner<'a> {
    rest: &'a str,
    /// The delimiters of the here-documents that begin after this line.
    here_documents: Vec<&'a str>,
    /// Each `&&` and `!` that hides a failure, as a slice of the script.
    ignored: Vec<&'a str>,
}

struct ListEnd<'a> {
    /// The token that has ended the list. It is empty at the end of the script.
    token: &'a str,
    /// The `&&` and `!` of the last statement. They hide a failure unless the list's status is used.
    undecided: Vec<&'a str>,
}

impl<'a> ScriptScanner<'a> {
    fn read_list(&mut self) -> ListEnd<'a> {
        let mut undecided = Vec::new();
        let mut expects_command = true;
        let mut has_statement_ended = false;
        loop {
            let token = self.read_token();
            let is_closing_word = expects_command && CLOSING_WORDS.contains(&token);
            if is_closing_word || matches!(token, "" | ")" | ";;") {
                return ListEnd { token, undecided };
            }

            match token {
                "\n" if expects_command => continue,
                "\n" | ";" => has_statement_ended = true,
                "&&" => undecided.push(token),
                "||" | "&" => undecided.clear(),
                "|" => {}
                "(" if !expects_command => self.read_function(),
                _ if !expects_command => continue,
                _ => {
                    if std::mem::take(&mut has_statement_ended) {
                        self.ignored.append(&mut undecided);
                    }
                    // In `A && continue`, A is a condition.
                    if matches!(token, "break" | "continue" | "exit" | "return") {
                        undecided.clear();
                    }
                    undecided.extend(self.read_command(token));
                }
            }
            expects_command = token == "!"
                || token == "time" && expects_command
                || (OPERATORS.contains(&token) && token != "(");
        }
    }

    /// Reads the rest of a compound command. Returns the undecided operators on which its status depends.
    fn read_command(&mut self, first: &'a str) -> Vec<&'a str> {
        let mut undecided = Vec::new();
        match first {
            "!" => undecided.push(first),
            "{" => undecided = self.read_list().undecided,
            "(" => drop(self.read_list()),
            "[[" => drop(self.skip_to(&["]]"])),
            "for" | "while" | "until" => {
                self.read_list();
                let body = self.read_list();
                self.ignored.extend(body.undecided);
            }
            "if" => loop {
                let part = self.read_list();
                if part.token != "then" {
                    undecided.extend(part.undecided);
                }
                if matches!(part.token, "fi" | "") {
                    break;
                }
            },
            "case" => {
                while self.skip_to(&[")", "esac"]) == ")" {
                    let branch = self.read_list();
                    undecided.extend(branch.undecided);
                    if branch.token == "esac" {
                        break;
                    }
                }
            }
            _ => {}
        }
        undecided
    }

    fn read_function(&mut self) {
        self.skip_to(&["{", "("]);
        self.read_list();
    }

    fn skip_to(&mut self, ends: &[&str]) -> &'a str {
        loop {
            let token = self.read_token();
            if token.is_empty() || ends.contains(&token) {
                return token;
            }
        }
    }

    /// Returns the next operator or word, which is empty at the end of the script.
    fn read_token(&mut self) -> &'a str {
        while self.skip(" ") || self.skip("\t") || self.skip("\\\n") {}
        if self.rest.starts_with('#') {
            self.rest = self.rest.trim_start_matches(|c| c != '\n');
        }

        let start = self.rest;
        if self.skip("((") {
            self.skip_arithmetic();
        } else if self.skip("&>") || !OPERATORS.iter().any(|operator| self.skip(operator)) {
            self.read_word();
        }
        let token = &start[..start.len() - self.rest.len()];

        if token == "\n" {
            for delimiter in std::mem::take(&mut self.here_documents) {
                while !self.rest.is_empty() && self.skip_past("\n").trim() != delimiter {}
            }
        }
        token
    }

    fn read_word(&mut self) {
        while self.rest.starts_with(|c| !" \t\n;&|()".contains(c)) {
            if self.skip("<<<") || self.skip(">&") || self.skip("<&") {
                continue;
            }
            if self.skip("<<-") || self.skip("<<") {
                let delimiter = self.read_token().trim_matches(['\'', '"', '\\']);
                self.here_documents.push(delimiter);
            } else if self.skip("<(") || self.skip(">(") || self.skip("=(") {
                self.read_list();
            } else if self.skip("$'") {
                while !self.rest.is_empty() && !self.skip("'") {
                    self.skip_character();
                }
            } else if self.skip("'") {
                self.skip_past("'");
            } else if self.skip("\"") {
                self.read_expansions_until("\"");
            } else {
                self.read_expansion_or_character();
            }
        }
    }

    fn read_expansions_until(&mut self, end: &str) {
        while !self.rest.is_empty() && !self.skip(end) {
            self.read_expansion_or_character();
        }
    }

    fn read_expansion_or_character(&mut self) {
        if self.skip("$((") {
            self.skip_arithmetic();
        } else if self.skip("$(") {
            self.read_list();
        } else if self.skip("${") {
            self.read_expansions_until("}");
        } else {
            self.skip_character();
        }
    }

    /// Skips one character, together with a backslash before it.
    fn skip_character(&mut self) {
        self.skip("\\");
        let mut characters = self.rest.chars();
        characters.next();
        self.rest = characters.as_str();
    }

    /// Skips the rest of an expression after its `((`.
    fn skip_arithmetic(&mut self) {
        let mut depth = 2;
        while depth > 0 && !self.rest.is_empty() {
            depth += self.skip_past(")").matches('(').count();
            depth -= 1;
        }
    }

    fn skip(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Returns the text before `end`.
    fn skip_past(&mut self, end: &str) -> &'a str {
        let (skipped, rest) = self.rest.split_once(end).unwrap_or((self.rest, ""));
        self.rest = rest;
        skipped
    }
}

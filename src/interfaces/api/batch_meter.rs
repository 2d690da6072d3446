//! Checks the JSON of a batch against its limits while the body arrives. Pure.
//!
//! Invariant: in a body that passes, only content is long. The parser therefore needs memory in proportion to the
//! content, however malformed the rest is.

use cellfs_files::{BATCH_CHANGES_MAX, FilesError};

use super::error::{ApiError, ApiResult};

/// The most bytes of a change besides its content and white space. Two of the longest paths fit in any spelling.
const FIELD_BYTES_MAX: usize = 128 << 10;
/// The nesting of the list of changes, and of one change.
const LIST_DEPTH: usize = 2;
const CHANGE_DEPTH: usize = 3;
/// The names of the fields with content, each with its closing quote.
const CONTENT_FIELDS: [&[u8]; 2] = [b"text\"", b"base64\""];
const FIELD_NAME_BYTES_MAX: usize = 8;

/// Where in the JSON the next byte lies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Outside,
    /// After the colon of a field with content.
    BeforeContent,
    InContent,
    InOtherString,
}

/// Follows the strings and the nesting of a body.
#[derive(Debug, Default)]
pub(super) struct BatchMeter {
    position: Position,
    is_escaped: bool,
    depth: usize,
    /// The start of the last string that is no content.
    last_string: Vec<u8>,
    /// The index of the current change.
    change: usize,
    field_bytes: usize,
}

impl BatchMeter {
    /// Takes the next bytes of the body.
    pub(super) fn measure(&mut self, bytes: &[u8]) -> ApiResult<()> {
        for &byte in bytes {
            // UTF-16 and UTF-32 have such bytes, and JSON in UTF-8 has none.
            if matches!(byte, 0 | 0xfe | 0xff) {
                let hint = "save the batch as UTF-8; in PowerShell, add -Encoding utf8";
                return Err(ApiError::bad_request("the body is not UTF-8", hint));
            }
            match self.position {
                Position::InContent => self.follow_string(byte),
                Position::InOtherString => {
                    if self.last_string.len() < FIELD_NAME_BYTES_MAX {
                        self.last_string.push(byte);
                    }
                    self.follow_string(byte);
                    self.count_field_byte()?;
                }
                _ if byte.is_ascii_whitespace() => {}
                Position::Outside | Position::BeforeContent => self.follow_structure(byte)?,
            }
        }
        Ok(())
    }

    fn follow_string(&mut self, byte: u8) {
        if byte == b'"' && !self.is_escaped {
            self.position = Position::Outside;
        }
        self.is_escaped = byte == b'\\' && !self.is_escaped;
    }

    fn follow_structure(&mut self, byte: u8) -> ApiResult<()> {
        let before = std::mem::take(&mut self.position);
        match byte {
            b'"' if before == Position::BeforeContent => self.position = Position::InContent,
            b'"' => {
                self.position = Position::InOtherString;
                self.last_string.clear();
            }
            b':' if self.depth == CHANGE_DEPTH && CONTENT_FIELDS.contains(&&*self.last_string) => {
                self.position = Position::BeforeContent;
            }
            b'[' | b'{' => self.depth += 1,
            b']' | b'}' => self.depth = self.depth.saturating_sub(1),
            b',' if self.depth == LIST_DEPTH => {
                self.change += 1;
                self.field_bytes = 0;
            }
            _ => {}
        }
        if self.change >= BATCH_CHANGES_MAX {
            let hint = "send the changes in several batches";
            return Err(ApiError::too_large(FilesError::BatchLength, hint));
        }
        self.count_field_byte()
    }

    fn count_field_byte(&mut self) -> ApiResult<()> {
        self.field_bytes += 1;
        if self.field_bytes <= FIELD_BYTES_MAX {
            return Ok(());
        }
        let error = format!("a change has more than {FIELD_BYTES_MAX} bytes besides its content");
        let hint = "put content into a string in the field text or base64";
        Err(ApiError::bad_request(error, hint).in_change(self.change))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how much of a body the meter takes in pieces of seven bytes, and the status of its refusal.
    fn measure(body: &str) -> Option<(usize, u16)> {
        let mut meter = BatchMeter::default();
        let mut pieces = body.as_bytes().chunks(7).enumerate();
        pieces.find_map(|(index, piece)| {
            let refusal = meter.measure(piece).err()?;
            Some((7 * index, refusal.into_response().status().as_u16()))
        })
    }

    #[test]
    fn only_content_may_be_long() {
        let long = r#"\"],\\"#.repeat(FIELD_BYTES_MAX);
        for field in ["text", "base64"] {
            let change = format!(r#"{{"op": "write", "{field}" : "{long}", "path": "a"}}"#);
            let body = format!(r#"{{"changes": [{change}, {change}]}}"#);
            assert_eq!(measure(&body), None);
        }
        let numbers = "7,".repeat(FIELD_BYTES_MAX);
        for change in [
            format!(r#"{{"path": "{long}"}}"#),
            format!(r#"{{"path": [{numbers}7]}}"#),
            format!(r#"{{"text": [{numbers}7]}}"#),
            format!(r#"{{"if_match": "{numbers}"}}"#),
            format!(r#"{{"texts": "{long}"}}"#),
            format!(r#"{{"text": "a", "{long}": 1}}"#),
            format!(r#"{{"path": {{"text": "{long}"}}}}"#),
            "[".repeat(2 * FIELD_BYTES_MAX),
        ] {
            let (taken, status) = measure(&format!(r#"{{"changes": [{change}]}}"#)).unwrap();
            assert!(taken < FIELD_BYTES_MAX + 99 && status == 400, "{taken}");
        }
    }

    #[test]
    fn changes_are_counted_as_they_arrive() {
        let list = |count| format!(r#"{{"changes": [{}]}}"#, vec!["0"; count].join(","));
        assert_eq!(measure(&list(BATCH_CHANGES_MAX)), None);
        let (taken, status) = measure(&list(100 * BATCH_CHANGES_MAX)).unwrap();
        assert!(taken < 3 * BATCH_CHANGES_MAX && status == 413);
    }
}

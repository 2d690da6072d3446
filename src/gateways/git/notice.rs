//! Tells a fetching client that it receives git-lfs pointers, or a history that is cut.
//!
//! The notice is a progress message inserted before the first side-band packet of git's answer.
//! An answer without a pack or without side-band passes unchanged.

use bytes::{Bytes, BytesMut};

use super::FetchVerdict;
use super::pkt::{self, PeekedPktLine};
use crate::base::calendar::format_utc;

const POINTERS: &str = "Large files arrive as git-lfs pointers. If a file contains three lines of text\n\
     instead of its content, install git-lfs and run: git lfs install && git lfs pull\n";

/// A filter for the output of `git upload-pack`.
#[derive(Default)]
pub(super) struct FetchNotice {
    is_due: bool,
    text: String,
    incomplete: BytesMut,
}

impl FetchNotice {
    pub(super) fn new(verdict: &FetchVerdict) -> Self {
        let cut = verdict.history_from.map(|from| {
            format!(
                "The retention policy has removed the history before {}, so new clones are shallow.\n\
                 A clone that is older than the retention policy cannot pull: push its own commits\n\
                 to a new branch (git push origin HEAD:refs/heads/NAME), and clone again.\n",
                format_utc(from)
            )
        });
        let text = cut.unwrap_or_default()
            + if verdict.brings_pointers {
                POINTERS
            } else {
                ""
            };
        Self {
            is_due: !text.is_empty(),
            text: format!("\x02{text}"),
            incomplete: BytesMut::new(),
        }
    }

    /// Takes the next bytes from git and returns the next bytes for the client.
    pub(super) fn filter(&mut self, piece: Bytes) -> Bytes {
        if !self.is_due {
            return piece;
        }
        self.incomplete.extend_from_slice(&piece);
        let mut output = Vec::new();
        while self.is_due {
            let length = match pkt::peek(&self.incomplete) {
                PeekedPktLine::Partial => break,
                PeekedPktLine::Data([1 | 2, ..]) => {
                    output.extend(pkt::line(&self.text).bytes());
                    None
                }
                PeekedPktLine::Data(line) => Some(4 + line.len()),
                PeekedPktLine::Special => pkt::starts_with_delimiter(&self.incomplete).then_some(4),
            };
            self.is_due = length.is_some();
            let length = length.unwrap_or(self.incomplete.len());
            output.extend_from_slice(&self.incomplete.split_to(length));
        }
        output.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notice_precedes_the_pack_however_the_output_is_split() {
        let line = pkt::line(&format!("\x02{POINTERS}"));
        let verdict = FetchVerdict {
            brings_pointers: true,
            ..FetchVerdict::default()
        };
        let with_notice = format!("0001000dpackfile\n{line}0009\x01PACK0000");
        for expected in [
            with_notice.as_str(),
            "0008NAK\nPACK0005\x01",
            "0008NAK\n0000",
        ] {
            let answer = expected.replace(&line, "");
            for size in 1..=answer.len() {
                let mut notice = FetchNotice::new(&verdict);
                let pieces = answer.as_bytes().chunks(size).map(Bytes::copy_from_slice);
                let output: Vec<u8> = pieces.flat_map(|piece| notice.filter(piece)).collect();
                assert_eq!(output, expected.as_bytes());
            }
        }
    }
}

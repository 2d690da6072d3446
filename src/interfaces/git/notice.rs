//! Tells a fetching client that it receives git-lfs pointers, or a history that is cut, and a
//! pushing client that a cut came between its two requests.
//!
//! The notice is a progress message inserted before a side-band packet of git's answer.
//! An answer without a pack or without side-band passes unchanged.

use bytes::{Bytes, BytesMut};
use cellfs_base::calendar::format_utc;

use super::FetchVerdict;
use super::pkt::{self, PeekedPktLine};

const POINTERS: &str = "Large files arrive as git-lfs pointers. If a file contains three lines of text\n\
     instead of its content, install git-lfs and run: git lfs install && git lfs pull\n";

/// What `git index-pack` says if a pack builds on an object that the repository lacks.
const MISSING_OBJECT: &[u8] = b"did not receive expected object";
const PUSH_AGAIN: &str = "\x02The push builds on an object that this node lacks. If a retention policy or a purge\n\
     has removed it just now, push again.\n";

/// A filter for the output of git.
#[derive(Default)]
pub(super) struct ClientNotice {
    is_due: bool,
    /// The notice precedes the first side-band packet that contains these bytes.
    cue: &'static [u8],
    text: String,
    incomplete: BytesMut,
}

impl ClientNotice {
    pub(super) fn new(verdict: &FetchVerdict) -> Self {
        let cut = verdict.history_from.map(|from| {
            format!(
                "The retention policy has removed the history before {}, so new clones are shallow.\n\
                 A clone that is older than the retention policy cannot pull: push its own commits\n\
                 to a new branch (git push origin HEAD:refs/heads/NAME), and clone again.\n",
                format_utc(from)
            )
        });
        let pointers = verdict.brings_pointers.then_some(POINTERS);
        let text = cut.unwrap_or_default() + pointers.unwrap_or_default();
        Self {
            is_due: !text.is_empty(),
            text: format!("\x02{text}"),
            ..Self::default()
        }
    }

    pub(super) fn for_push() -> Self {
        Self {
            is_due: true,
            cue: MISSING_OBJECT,
            text: PUSH_AGAIN.to_owned(),
            ..Self::default()
        }
    }

    fn is_cue(&self, text: &[u8]) -> bool {
        self.cue.is_empty() || text.windows(self.cue.len()).any(|part| part == self.cue)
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
                PeekedPktLine::Data([1 | 2, text @ ..]) if self.is_cue(text) => {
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
    fn only_a_push_that_misses_an_object_is_told_to_repeat() {
        let missing = pkt::line("\x02fatal: did not receive expected object 12\n");
        let filter = |text: &str| ClientNotice::for_push().filter(text.to_owned().into());
        let expected = format!("0005\x01{}{missing}0000", pkt::line(PUSH_AGAIN));
        assert_eq!(filter(&format!("0005\x01{missing}0000")), expected);
        assert_eq!(filter("0007\x02ok0000"), "0007\x02ok0000");
    }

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
                let mut notice = ClientNotice::new(&verdict);
                let pieces = answer.as_bytes().chunks(size).map(Bytes::copy_from_slice);
                let output: Vec<u8> = pieces.flat_map(|piece| notice.filter(piece)).collect();
                assert_eq!(output, expected.as_bytes());
            }
        }
    }
}

//! Finds the objects that a fetch or archive request names, before git sees the request.
//!
//! git serves any object of the repository, including ignored files. The functions here are pure;
//! the host decides which objects are exported.

use std::collections::HashSet;

use cellfs_base::id::Oid;

use super::pkt::{self, PeekedPktLine};

const ID_DIGITS: usize = 40;
/// The refusal of a request from a repository with SHA-256 ids.
pub(super) const SHA256_REFUSAL: &str = "cellfs volumes use SHA-1 object ids, and this repository uses SHA-256: \
     convert it with `git fast-export --all | git -C SHA1-REPOSITORY fast-import`";

/// Returns each data line with its offset. Like git, stops at the first malformed line.
pub(super) fn lines(request: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        loop {
            let rest = request.get(offset..)?;
            offset += 4;
            if let PeekedPktLine::Data(line) = pkt::peek(rest) {
                let start = offset;
                offset += line.len();
                return Some((start, line.strip_suffix(b"\n").unwrap_or(line)));
            }
            if !pkt::starts_with_delimiter(rest) {
                return None;
            }
        }
    })
}

/// Whether the request begins with the length of a pkt-line.
pub(super) fn has_valid_start(request: &[u8]) -> bool {
    let is_special = matches!(pkt::peek(request), PeekedPktLine::Special);
    request.len() >= pkt::FLUSH.len() && (!is_special || pkt::starts_with_delimiter(request))
}

/// Whether the request consists of complete pkt-lines. git tolerates slightly longer lines than
/// the protocol allows, and must not see lines that the screening skipped.
pub(super) fn is_well_formed(request: &[u8]) -> bool {
    let mut rest = request;
    while !rest.is_empty() {
        let length = match pkt::peek(rest) {
            PeekedPktLine::Data(line) => 4 + line.len(),
            _ if pkt::starts_with_delimiter(rest) => 4,
            _ => return false,
        };
        rest = rest.get(length..).unwrap_or_default();
    }
    true
}

/// Whether the request is the `ls-refs` command of protocol 2.
pub(super) fn lists_refs(request: &[u8]) -> bool {
    lines(request).any(|(_, line)| line == b"command=ls-refs")
}

pub(super) fn uses_sha256(request: &[u8]) -> bool {
    let is_long_id = |word: &[u8]| word.len() == 64 && word.iter().all(u8::is_ascii_hexdigit);
    lines(request).any(|(start, line)| {
        let id = line
            .strip_prefix(b"want ")
            .or_else(|| (start == 4).then_some(line));
        line == b"object-format=sha256"
            || id
                .and_then(|id| id.split(|byte| *byte == b' ').next())
                .is_some_and(is_long_id)
    })
}

/// Returns the offset and value of the id in each line that starts with one of `keywords`.
fn ids_after(request: &[u8], keywords: [&str; 2]) -> Vec<(usize, Oid)> {
    let parse = |(start, line): (usize, &[u8])| {
        let rest = keywords
            .iter()
            .find_map(|word| line.strip_prefix(word.as_bytes()))?;
        let id = Oid::from_hex(&rest.get(..ID_DIGITS)?.to_ascii_lowercase()).ok()?;
        Some((start + line.len() - rest.len(), id))
    };
    lines(request).filter_map(parse).collect()
}

/// The objects that a fetch request names.
#[derive(Clone, Debug)]
pub struct UploadPackRequest {
    /// The objects that the client asks for.
    pub wants: Vec<Oid>,
    /// The commits that the client says it has.
    pub haves: Vec<Oid>,
}

/// The host's answer to an [`UploadPackRequest`].
#[derive(Debug, Default)]
pub struct FetchVerdict {
    /// The named objects that must appear not to exist.
    pub unexported: HashSet<Oid>,
    /// Whether the client is about to receive git-lfs pointers.
    pub brings_pointers: bool,
    /// The time of the cut in Unix seconds, if the client is about to receive the oldest commits
    /// of a history that is cut.
    pub history_from: Option<i64>,
}

const HAVE_KEYWORDS: [&str; 2] = ["have ", "shallow "];

impl UploadPackRequest {
    pub(super) fn parse(request: &[u8]) -> Self {
        let ids = |keywords| Vec::from_iter(ids_after(request, keywords).iter().map(|(_, id)| *id));
        Self {
            wants: ids(["want ", "oid "]),
            haves: ids(HAVE_KEYWORDS),
        }
    }
}

/// Replaces unexported commits that the client claims to have by an id that no object has.
/// Otherwise git would use them as delta bases, and send the parents of a `shallow` commit.
pub(super) fn mask_haves(request: &mut [u8], unexported: &HashSet<Oid>) {
    for (start, id) in ids_after(request, HAVE_KEYWORDS) {
        if unexported.contains(&id)
            && let Some(digits) = request.get_mut(start..start + ID_DIGITS)
        {
            digits.fill(b'f');
        }
    }
}

/// Returns the ids of the `shallow` lines at the start of a push, and the length of those lines.
pub(super) fn leading_shallow_lines(request: &[u8]) -> (Vec<Oid>, usize) {
    let mut ids = Vec::new();
    let mut length = 0;
    while let PeekedPktLine::Data(line) = pkt::peek(request.get(length..).unwrap_or_default())
        && let Some(Ok(id)) = line
            .strip_prefix(b"shallow ")
            .map(|hex| Oid::from_hex(hex.trim_ascii_end()))
    {
        ids.push(id);
        length += 4 + line.len();
    }
    (ids, length)
}

/// Whether an archive request may name one of the node's own refs. `git upload-archive` refuses
/// object ids by itself, but it resolves hidden refs.
pub(super) fn archives_hidden_ref(request: &[u8]) -> bool {
    let mut may_be_option_value = false;
    for argument in lines(request).filter_map(|(_, line)| line.strip_prefix(b"argument ")) {
        // git reads an argument up to its first NUL.
        let argument = argument.split(|byte| *byte == 0).next().unwrap_or_default();
        let name = argument.strip_prefix(b"refs/").unwrap_or(argument);
        if name.starts_with(b"cellfs/") && name != b"cellfs/" {
            return true;
        }
        let is_option = argument.starts_with(b"-");
        if !is_option && !may_be_option_value {
            // This is the tree; the remaining arguments are paths.
            return false;
        }
        may_be_option_value =
            is_option && !(argument.starts_with(b"--") && argument.contains(&b'='));
    }
    false
}

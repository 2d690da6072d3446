//! The earlier formats of local files, each with one conversion into the format that follows it.
//!
//! The types here describe stored bytes, so they must not follow the types of the files' owners.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use cellfs_base::id::{BranchId, NodeId, VolumeName};
use cellfs_base::stamp::Dot;
use cellfs_base::state_file::{StateFormat, decode_whole};
use cellfs_base::state_origin::StateOrigin;
use cellfs_base::{format, state_text, text_file};
use cellfs_commits::state_files::{STATE_FILES, StoredFormat, list_paths};
use cellfs_network::replicator::HeadAnnouncement;
use serde::{Deserialize, Serialize};

/// Returns the new content of a file, or `None` if the file does not have the earlier format.
type Conversion = fn(&[u8]) -> Option<Vec<u8>>;

/// The volume, the manifest, the member and the attempt of each promise.
pub(super) type Promises = Vec<(VolumeName, [u8; 20], [u8; 32], u64)>;

const CONVERSIONS: [(&str, Conversion); 3] = [
    ("retention", convert_ledger),
    ("volumes/*/pins", convert_pins),
    ("volumes/*/notices", convert_notices),
];

/// Lists the files that may have an earlier format, by their paths from the state directory.
pub(super) fn list_conversions(state: &Path) -> Vec<(PathBuf, Conversion)> {
    let mut found = Vec::new();
    for (pattern, convert) in CONVERSIONS {
        found.extend(
            list_paths(state, pattern)
                .into_iter()
                .map(|path| (path, convert)),
        );
    }

    let texts = STATE_FILES
        .iter()
        .filter(|file| file.format == StoredFormat::Text);
    for path in texts.flat_map(|file| file.list_in(state)) {
        // Releases before 0.3.0 left an empty file for no tags, and no origin. Any other empty file is damaged.
        let may_be_empty = path == Path::new("tags") && !StateOrigin::exists(state);
        let convert: Conversion = if may_be_empty {
            convert_tags
        } else {
            convert_text
        };
        found.push((path, convert));
    }
    found
}

/// Version 1, up to release 0.1.0, has no checksum. The later versions differ only in their number.
pub(super) fn decode_promises(bytes: &[u8]) -> Option<Promises> {
    match bytes.split_first()? {
        (1, body) => decode_whole(body),
        (version, _) => StateFormat::new(*version).decode(bytes).ok(),
    }
}

/// Releases before 0.3.0 wrote the bare text. No flipped bit or truncation turns an envelope into such a text, because
/// the envelope begins with two control characters.
fn convert_text(bytes: &[u8]) -> Option<Vec<u8>> {
    if *bytes.first()? == format::STATE_TEXT || bytes.get(1) == Some(&state_text::MARK) {
        return None;
    }
    Some(state_text::encode(&text_file::decode(bytes)))
}

fn convert_tags(bytes: &[u8]) -> Option<Vec<u8>> {
    if bytes.is_empty() {
        return Some(state_text::encode(""));
    }
    convert_text(bytes)
}

/// Version 1, up to release 0.1.0, holds `cellfsP1` and then for each rule `+` or `-`, the path and a zero byte.
fn convert_pins(bytes: &[u8]) -> Option<Vec<u8>> {
    let records = bytes.strip_prefix(b"cellfsP1")?;
    let mut rules = BTreeMap::new();
    for record in records.split_inclusive(|byte| *byte == 0) {
        let [sign @ (b'+' | b'-'), path @ .., 0] = record else {
            return None;
        };
        rules.insert(path, *sign == b'+');
    }
    Some(StateFormat::new(format::PINS).encode(&rules))
}

/// Version 1, up to release 0.1.0, is the postcard alone.
fn convert_notices(bytes: &[u8]) -> Option<Vec<u8>> {
    let heads: Vec<HeadAnnouncement> = decode_whole(bytes)?;
    Some(StateFormat::new(format::NOTICES).encode(&heads))
}

#[derive(Serialize, Deserialize)]
struct LedgerFile<Member, Volume> {
    members: BTreeMap<NodeId, Member>,
    volumes: BTreeMap<VolumeName, Volume>,
}

#[derive(Deserialize)]
struct FirstLedgerMember {
    met_ms: u64,
    _supports_retention: bool,
    is_absent: bool,
}

#[derive(Deserialize)]
struct FirstLedgerVolume {
    member_heads: BTreeMap<NodeId, Vec<[u8; 20]>>,
    _checked: BTreeMap<BranchId, u64>,
    _checked_ms: u64,
    late_arrivals: BTreeMap<Dot, u64>,
    uploads: BTreeMap<[u8; 32], u64>,
}

/// Version 1, up to release 0.4.0, has three more fields.
fn convert_ledger(bytes: &[u8]) -> Option<Vec<u8>> {
    let first: LedgerFile<FirstLedgerMember, FirstLedgerVolume> =
        StateFormat::new(1).decode(bytes).ok()?;
    let mut second = LedgerFile {
        members: BTreeMap::new(),
        volumes: BTreeMap::new(),
    };
    for (node, member) in first.members {
        second
            .members
            .insert(node, (member.met_ms, member.is_absent));
    }
    for (name, volume) in first.volumes {
        let fields = (volume.member_heads, volume.late_arrivals, volume.uploads);
        second.volumes.insert(name, fields);
    }
    Some(StateFormat::new(format::RETENTION_LEDGER).encode(&second))
}

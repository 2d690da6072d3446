//! Content commits: commits of local changes, and derived merge commits for a view of several
//! heads.
//!
//! Invariant: a view commit depends only on the parent content commits, the tree and the rules of
//! the heads, so every node computes the same id.

use std::collections::BTreeSet;

use cellfs_base::commit_time::{CommitTime, CommitTimes};
use cellfs_base::format::MergeRules;
use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::limit;
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Hlc, Stamp};
use cellfs_storage::git::objects::ObjectStore;
use serde::{Deserialize, Serialize};

use crate::frozen;
use crate::record::change::RecordChange;
use crate::record::git_commit;
use crate::record::git_commit::{GitCommit, identity};
use crate::record::state::RecordState;
use crate::record::{RecordError, RecordResult, RecordStore};

/// Header marking a derived merge commit. The value is the version of the merge rules.
pub const MERGE_HEADER: &str = "cellfs-merge";
/// Starts the last line of a content commit whose author is a token, not the node.
pub const TOKEN_TRAILER: &str = "Token: ";
/// Header linking a content commit to the record commit.
pub const DOT_HEADER: &str = "cellfs-dot";

/// Header listing the ids of created and moved files.
pub const IDS_HEADER: &str = "cellfs-ids";

/// Header of commits that git clients see only in their exported form. Clones may have a commit
/// without this header as it is. The value is the version of the export's rules.
pub const EXPORT_HEADER: &str = "cellfs-export";

const MERGE_MESSAGE: &[u8] = b"Merge\n";

/// Returns the view commit for `contents`: `None` if empty, the commit itself if single, otherwise
/// a new merge commit. `tree` is the projection of the merged state, and `rules` are the latest
/// rules of any head.
///
/// # Errors
/// Fails if a commit cannot be read or written.
pub fn view_commit(
    objs: &dyn ObjectStore,
    contents: &[Oid],
    tree: Oid,
    rules: MergeRules,
) -> RecordResult<Option<Oid>> {
    let parents: BTreeSet<Oid> = contents.iter().copied().collect();
    if parents.len() < 2 {
        return Ok(parents.first().copied());
    }
    let mut seconds = 0;
    for p in &parents {
        seconds = git_commit::read(objs, p)?.seconds().max(seconds);
    }
    let mut commit = GitCommit::by_cellfs(tree, Vec::from_iter(parents), seconds, MERGE_MESSAGE);
    commit.extra = vec![(MERGE_HEADER.into(), rules.number().to_string().into())];
    commit.put(objs).map(Some)
}

/// The inputs for a content commit of local changes.
#[derive(Clone, Debug)]
pub struct NewContentCommit<'a> {
    /// The projection of the state.
    pub tree: Oid,
    /// The frontier's content commits, or the frontier's view commit.
    pub parents: Vec<Oid>,
    /// The dot of the matching record commit.
    pub dot: Dot,
    /// The author's name.
    pub name: &'a str,
    /// The author's address.
    pub email: &'a str,
    /// Seconds since 1970.
    pub seconds: i64,
    /// The commit message.
    pub message: &'a str,
    /// Created and moved files. See [`placed_files`].
    pub placed: Vec<(u32, FileId)>,
    /// The rules of the matching record commit, which select those of the export.
    pub rules: MergeRules,
}

/// Writes a content commit.
///
/// # Errors
/// Fails if the store cannot be written.
pub fn write_content_commit(
    objs: &dyn ObjectStore,
    new: NewContentCommit<'_>,
) -> RecordResult<Oid> {
    let parents: BTreeSet<Oid> = new.parents.into_iter().collect();
    let signature = identity(new.name, new.email, new.seconds);
    // A NUL would end the message for git and is an error to fsck.
    let mut message = new.message.replace('\0', "").into_bytes();
    if !message.ends_with(b"\n") {
        message.push(b'\n');
    }

    let dot = format!("{} {}", new.dot.branch, new.dot.seq);
    let export_rules = frozen::export::choose_rules(new.rules);
    let mut extra = vec![
        (DOT_HEADER.into(), dot.into_bytes()),
        (EXPORT_HEADER.into(), export_rules.to_string().into()),
    ];
    if (1..=limit::NAMED_IDS_MAX).contains(&new.placed.len()) {
        let ids = encode_ids(new.dot.branch, &new.placed)?;
        extra.push((IDS_HEADER.into(), ids));
    }

    let commit = GitCommit {
        tree: new.tree,
        parents: parents.into_iter().collect(),
        author: signature.clone(),
        committer: signature,
        extra,
        message,
    };
    commit.put(objs)
}

/// Returns the location hash and id of the files created or moved by `changes`, and of the directories
/// above them in the resulting `state`. Lets a node without the records identify the files.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn placed_files(
    src: RecordStore<'_>,
    state: &RecordState,
    changes: &[RecordChange],
) -> RecordResult<Vec<(u32, FileId)>> {
    let places = changes.iter().filter_map(|c| match c {
        RecordChange::Create {
            id,
            parent,
            name,
            kind,
            ..
        } if kind.is_in_git() => Some((*id, *parent, name)),
        RecordChange::Move {
            id, parent, name, ..
        } => Some((*id, *parent, name)),
        _ => None,
    });
    let mut placed = Vec::new();
    let mut named = BTreeSet::from([FileId::ROOT]);
    let mut directories = Vec::new();
    for (id, parent, name) in places.take(limit::NAMED_IDS_MAX + 1) {
        placed.push((location_hash(parent, name), id));
        named.insert(id);
        directories.push(parent);
    }

    // A location's hash includes the id of its directory. No earlier header need have that id, because
    // a commit that only creates an empty directory has no content commit.
    while placed.len() < limit::NAMED_IDS_MAX
        && let Some(directory) = directories.pop()
    {
        if named.insert(directory)
            && let Some(entry) = state.name_entry(src, directory)?
        {
            placed.push((location_hash(entry.parent, &entry.name), directory));
            directories.push(entry.parent);
        }
    }
    Ok(placed)
}

/// Hashes a directory id and a name. See [`placed_files`].
#[must_use]
pub fn location_hash(parent: FileId, name: &EntryName) -> u32 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&parent.as_u128().to_be_bytes());
    hasher.update(name.as_bytes());
    let mut out = [0; 4];
    hasher.finalize_xof().fill(&mut out);
    u32::from_be_bytes(out)
}

/// A placed file in the header of a commit. The order of the fields is part of the format.
#[derive(Serialize, Deserialize)]
struct IdsHeaderEntry {
    location_hash: u32,
    file_number: u64,
    /// The file's branch, if different from the commit's branch.
    branch: Option<u64>,
}

fn encode_ids(branch: BranchId, placed: &[(u32, FileId)]) -> RecordResult<Vec<u8>> {
    let ids: Vec<IdsHeaderEntry> = placed
        .iter()
        .map(|(hash, id)| IdsHeaderEntry {
            location_hash: *hash,
            file_number: id.n,
            branch: (id.branch != branch.0).then_some(id.branch),
        })
        .collect();
    let bytes = postcard::to_vec(&ids).map_err(RecordError::Encode)?;
    Ok(data_encoding::BASE64_NOPAD.encode(&bytes).into_bytes())
}

/// Decodes the [`placed_files`] list of a commit. Returns an empty list for a missing or invalid
/// header.
#[must_use]
pub fn ids_of(commit: &GitCommit) -> Vec<(u32, FileId)> {
    let (Some(dot), Some(text)) = (dot_of(commit), commit.header(IDS_HEADER)) else {
        return Vec::new();
    };
    let bytes = data_encoding::BASE64_NOPAD.decode(text);
    let ids: Option<Vec<IdsHeaderEntry>> = bytes.ok().and_then(|b| postcard::from_bytes(&b).ok());
    let id = |entry: IdsHeaderEntry| {
        let branch = entry.branch.unwrap_or(dot.branch.0);
        let n = entry.file_number;
        (entry.location_hash, FileId { branch, n })
    };
    ids.unwrap_or_default().into_iter().map(id).collect()
}

/// Returns the dot claimed by a content commit's header.
#[must_use]
pub fn dot_of(commit: &GitCommit) -> Option<Dot> {
    let text = std::str::from_utf8(commit.header(DOT_HEADER)?).ok()?;
    let (branch, seq) = text.split_once(' ')?;
    Some(Dot {
        branch: BranchId(u64::from_str_radix(branch, 16).ok()?),
        seq: seq.parse().ok()?,
    })
}

/// Returns the time of a content commit, unless a git client has made the commit.
#[must_use]
pub fn time_of_content(commit: &GitCommit, times: &CommitTimes) -> Option<CommitTime> {
    // `git commit --amend` copies the header, and changes the committer.
    let Dot { branch, seq } = dot_of(commit).filter(|_| commit.author == commit.committer)?;
    // The date stands in for the stamp, which it equals unless the log knows better.
    let date_ms = u64::try_from(commit.seconds()).ok()?.saturating_mul(1000);
    let hlc = Hlc::default().tick(date_ms);
    Some(times.time_of(Stamp { hlc, branch, seq }))
}

#[cfg(test)]
mod tests {
    use cellfs_storage::git::objects::MemoryStore;

    use super::*;
    use crate::record::git_tree;

    #[test]
    fn view_commit_is_order_independent() {
        let objs = MemoryStore::default();
        let id = |branch, n| FileId { branch, n };
        let tree = git_tree::put(&objs, Vec::new()).expect("memory");
        let made: Vec<Oid> = (1..4)
            .map(|seq| {
                let new = NewContentCommit {
                    tree,
                    parents: Vec::new(),
                    dot: Dot {
                        branch: BranchId(5),
                        seq,
                    },
                    name: "A",
                    email: "a@b",
                    seconds: 100 + i64::try_from(seq).expect("small"),
                    message: "m",
                    placed: vec![(7, id(5, seq)), (8, id(6, 1))],
                    rules: MergeRules::LATEST,
                };
                write_content_commit(&objs, new).expect("memory")
            })
            .collect();
        let dots = made
            .iter()
            .map(|m| dot_of(&git_commit::read(&objs, m).expect("a commit")));
        assert_eq!(dots.flatten().map(|d| d.seq).collect::<Vec<_>>(), [1, 2, 3]);
        let named = ids_of(&git_commit::read(&objs, &made[2]).expect("a commit"));
        assert_eq!(named, [(7, id(5, 3)), (8, id(6, 1))]);
        let back: Vec<Oid> = made.iter().rev().chain(&made).copied().collect();
        let rules = MergeRules::V2;
        let one = view_commit(&objs, &made, tree, rules)
            .expect("memory")
            .expect("a view");
        assert_eq!(
            view_commit(&objs, &back, tree, rules).expect("memory"),
            Some(one)
        );
        let commit = git_commit::read(&objs, &one).expect("a commit");
        assert_eq!(commit.seconds(), 103);
        assert_eq!(commit.header(MERGE_HEADER), Some(&b"2"[..]));
        assert_eq!(
            view_commit(&objs, &made[..1], tree, rules).expect("memory"),
            Some(made[0])
        );
        assert_eq!(view_commit(&objs, &[], tree, rules).expect("memory"), None);
    }
}

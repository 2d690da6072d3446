//! The node's tags. The `keep` attribute assigns paths to nodes by tag.
//!
//! Invariant: tags are durable before being gossiped. Threads: any.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;

use cellfs_base::state_text;
use cellfs_base::sync::lock;
use cellfs_control::failure::{CommandError, CommandResult};
use tokio::sync::Notify;

/// Gossip key for a node's tags.
pub const KEY: &str = "tags";
/// Gossip key for a node's `--keep` policy.
pub const KEY_KEEPS: &str = "keeps";
/// Maximum number of tags per node.
const TAGS_MAX: usize = 32;
const TAG_BYTES_MAX: usize = 64;

/// The local node's tags, stored in a file with a tag per line.
#[derive(Debug)]
pub struct NodeTags {
    path: PathBuf,
    own: Mutex<BTreeSet<String>>,
    /// Wakes the job that opens the volumes which a new tag brings here.
    pub(crate) changed: Notify,
}

/// Returns an error message if the tag is invalid.
pub(crate) fn validation_error(tag: &str) -> Option<String> {
    let is_good = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let good = (1..=TAG_BYTES_MAX).contains(&tag.len()) && tag.chars().all(is_good);
    let shown = tag.escape_debug();
    (!good).then(|| {
        format!(
            "'{shown}' is not a valid tag: use 1 to {TAG_BYTES_MAX} letters, digits, '.', '_' \
             and '-'"
        )
    })
}

/// Parses a gossiped tag list, skipping invalid tags.
pub fn parse(gossiped: &str) -> Vec<String> {
    let all = gossiped
        .split(',')
        .filter(|t| validation_error(t).is_none());
    all.take(TAGS_MAX).map(str::to_owned).collect()
}

impl NodeTags {
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let text = match state_text::read(&path) {
            // The check at the start has left a note of the damage.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => String::new(),
            text => text?.unwrap_or_default(),
        };
        let own: BTreeSet<String> = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(str::to_owned)
            .collect();
        if let Some(why) = own.iter().find_map(|t| validation_error(t)) {
            return Err(io::Error::other(format!("{}: {why}", path.display())));
        }
        let own = Mutex::new(own);
        let changed = Notify::new();
        Ok(Self { path, own, changed })
    }

    /// Returns the local node's tags.
    pub fn own(&self) -> BTreeSet<String> {
        let own = lock(&self.own);
        own.clone()
    }

    /// Formats the tags for gossip.
    pub fn to_gossip(&self) -> String {
        self.own().into_iter().collect::<Vec<_>>().join(",")
    }

    /// Replaces the node's tags. Blocking.
    pub fn set(&self, tags: Vec<String>) -> CommandResult<()> {
        let usage =
            |why| CommandError::usage(why).hint("for example: cellfs node tags --set ssd,berlin");
        if let Some(why) = tags.iter().find_map(|t| validation_error(t)) {
            return Err(usage(why));
        }
        let tags: BTreeSet<String> = tags.into_iter().collect();
        if tags.len() > TAGS_MAX {
            return Err(usage(format!("a node has at most {TAGS_MAX} tags")));
        }
        let mut own = lock(&self.own);
        let text: String = tags.iter().map(|t| format!("{t}\n")).collect();
        state_text::write(&self.path, &text)
            .map_err(|e| CommandError::failed(format!("cannot store the tags: {e}")))?;
        *own = tags;
        self.changed.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_persist_and_invalid_tags_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tags");
        let t = NodeTags::open(path.clone()).unwrap();
        t.set(vec!["ssd".into(), "eu-1".into(), "ssd".into()])
            .unwrap();
        let again = NodeTags::open(path.clone()).unwrap();
        assert_eq!(
            (again.to_gossip().as_str(), again.own()),
            ("eu-1,ssd", t.own())
        );
        for bad in ["", "a b", "a,b", "ü", &"x".repeat(65)] {
            assert!(t.set(vec![bad.to_owned()]).is_err(), "{bad}");
        }
        assert!(t.set((0..33).map(|n| format!("t{n}")).collect()).is_err());
        assert_eq!(t.to_gossip(), "eu-1,ssd");
        let unwritable = NodeTags::open(dir.path().join("missing/tags")).unwrap();
        let failure = unwritable.set(vec!["ssd".into()]).unwrap_err();
        assert_eq!((failure.code.number(), failure.hint), (1, None));
        t.set(Vec::new()).unwrap();
        assert_eq!(t.to_gossip(), "");
        assert_eq!(parse("a,b c,,d"), ["a", "d"]);
        state_text::write(&path, "a \n\nb").unwrap();
        assert_eq!(NodeTags::open(path.clone()).unwrap().to_gossip(), "a,b");
        state_text::write(&path, "a b\n").unwrap();
        assert!(NodeTags::open(path).is_err());
    }
}

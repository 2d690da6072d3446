//! Decides by the `.cellfsignore` files of the folder whether a new entry stays on this node.
//!
//! The rules are read from the inode table, so an edit applies before its commit. Without any such
//! file, a decision costs two hash lookups for each ancestor directory.
//!
//! Invariant: an unreadable file fails the decision, so that no entry is replicated by mistake.
//! Threads: any that may block. Lock order: the inode table, then the cache.

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::sync::{Arc, LazyLock, Mutex};

use gix::bstr::ByteSlice;
use gix::glob::pattern::Case;
use gix::glob::{Pattern, wildmatch};
use lru::LruCache;

use super::error::VolumeError;
use super::inode::{InodeContent, InodeNumber};
use super::inode_table::InodeTable;
use super::{Volume, VolumeResult};
use crate::base::id::Oid;
use crate::base::name::EntryName;
use crate::base::sync::lock;
use crate::record::model::FileKind;

static FILE_NAME: LazyLock<EntryName> =
    LazyLock::new(|| EntryName::new(".cellfsignore").expect("a valid name"));
const FILE_BYTES_MAX: u32 = 1 << 20;
const PARSED_FILES_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");

/// What earlier decisions have found out.
#[derive(Debug)]
pub(super) struct IgnoreCache {
    /// Directories that have no `.cellfsignore` in the view with the given trie of names.
    without_file: Mutex<(Option<Oid>, HashSet<InodeNumber>)>,
    parsed: Mutex<LruCache<blake3::Hash, Arc<Vec<Pattern>>>>,
}

impl Default for IgnoreCache {
    fn default() -> Self {
        Self {
            without_file: Mutex::default(),
            parsed: Mutex::new(LruCache::new(PARSED_FILES_MAX)),
        }
    }
}

/// The patterns of one file, and the number of names in the path of its directory.
type IgnoreFile = (usize, Arc<Vec<Pattern>>);

/// Returns whether a path or one of its ancestors is ignored. `files` has the deepest file first.
fn is_ignored(files: &[IgnoreFile], names: &[EntryName], is_dir: bool) -> bool {
    (1..=names.len()).any(|len| {
        // The last matching pattern of the deepest file decides.
        let verdict = files.iter().find_map(|(depth, patterns)| {
            let below = names.get(*depth..len).filter(|it| !it.is_empty())?;
            let path = below
                .iter()
                .map(EntryName::as_bytes)
                .collect::<Vec<_>>()
                .join(&b'/');
            patterns.iter().rfind(|pattern| {
                pattern.matches_repo_relative_path(
                    path.as_bstr(),
                    path.rfind_byte(b'/').map(|slash| slash + 1),
                    Some(is_dir || len < names.len()),
                    Case::Sensitive,
                    wildmatch::Mode::NO_MATCH_SLASH_LITERAL,
                )
            })
        });
        verdict.is_some_and(|pattern| !pattern.is_negative())
    })
}

impl Volume {
    /// Returns whether a new entry in the replicated directory `dir` is to stay on this node.
    ///
    /// # Errors
    /// Fails if a `.cellfsignore` above the entry cannot be read or is too large.
    pub fn ignores(&self, dir: InodeNumber, name: &EntryName, is_dir: bool) -> VolumeResult<bool> {
        if *name == *FILE_NAME {
            return Ok(false);
        }
        let mut table = self.lock();
        let (mut contents, mut at, mut height) = (Vec::new(), Some(dir), 0);
        while let Some(dir) = at {
            contents.extend(self.ignore_file_in(&mut table, dir)?.map(|it| (height, it)));
            at = table.inode(dir)?.place.as_ref().map(|(parent, _)| *parent);
            at = at.filter(|parent| table.inodes.contains_key(parent) && height < 4096);
            height += 1;
        }
        if contents.is_empty() {
            return Ok(false);
        }
        let mut names = Self::path_of(&table, dir);
        drop(table);
        let mut files = Vec::new();
        for (height, content) in contents {
            files.push((
                names.len().saturating_sub(height),
                self.parse_ignore_file(&content)?,
            ));
        }
        names.push(name.clone());
        Ok(is_ignored(&files, &names, is_dir))
    }

    fn ignore_file_in(
        &self,
        table: &mut InodeTable,
        dir: InodeNumber,
    ) -> VolumeResult<Option<InodeContent>> {
        let mut cache = lock(&self.ignore_cache.without_file);
        let (names, dirs) = &mut *cache;
        if names.replace(table.view.state.names) != Some(table.view.state.names) {
            dirs.clear();
        }
        let follows_view = !table.inode(dir)?.children.contains_key(&FILE_NAME);
        if follows_view && dirs.contains(&dir) {
            return Ok(None);
        }
        let Some(ino) = table.child(self.cx(), dir, &FILE_NAME)? else {
            dirs.extend(follows_view.then_some(dir));
            return Ok(None);
        };
        table.detect_writes(ino);
        let inode = table.inode(ino)?;
        let content = (inode.kind == FileKind::File).then(|| inode.data.clone());
        table.drop_if_idle(ino);
        Ok(content)
    }

    fn parse_ignore_file(&self, content: &InodeContent) -> VolumeResult<Arc<Vec<Pattern>>> {
        if content.len() > FILE_BYTES_MAX.into() {
            tracing::warn!("cannot create entries below a .cellfsignore of more than 1 MiB");
            return Err(VolumeError::TooLarge(FILE_BYTES_MAX.into()));
        }
        let text = self.retry_with_fetch(|| self.read(content, 0, FILE_BYTES_MAX))?;
        let parse = || {
            Arc::new(
                gix::ignore::parse(&text, false)
                    .map(|line| line.0)
                    .collect(),
            )
        };
        let mut parsed = lock(&self.ignore_cache.parsed);
        Ok(parsed.get_or_insert(blake3::hash(&text), parse).clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::path::VolumePath;

    #[test]
    fn patterns_match_as_in_git() {
        let parse = |text: &str| {
            let lines = gix::ignore::parse(text.as_bytes(), false);
            Arc::new(lines.map(|line| line.0).collect())
        };
        let root = "# note\n*.o\n!keep.o\n/top\nbuild/\n!build/back\ndocs/**/gen\n";
        let files = [(1, parse("!*.o\n/only-here\n")), (0, parse(root))];
        for (path, is_dir, expected) in [
            ("a.o", false, true),
            ("x/y/a.o", false, true),
            ("keep.o", false, false),
            ("top", false, true),
            ("x/top", false, false),
            ("x/build", true, true),
            ("x/build", false, false),
            ("build/back", false, true),
            ("x/build/file", false, true),
            ("docs/a/b/gen", false, true),
            ("sub/a.o", false, false),
            ("sub/only-here", false, true),
            ("sub/x/only-here", false, false),
        ] {
            let names = VolumePath::new(path.as_bytes()).unwrap().names();
            let files = &files[usize::from(!path.starts_with("sub/"))..];
            assert_eq!(is_ignored(files, &names, is_dir), expected, "{path}");
        }
    }
}

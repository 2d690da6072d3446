//! Takes one change out of one file's present state. Pure.
//!
//! The place, the content and the attributes are three merges, whose base is the state after the change. The file stays as
//! it is unless all three succeed.

use std::sync::Arc;

use cellfs_model::record::model::FileKind;
use cellfs_storage::git::objects::{ObjectKind, id_of};

use crate::entries::changes::{FileAppearance, FileTransition, UndoableAttributes};
use crate::entries::reports::UndoObstacle;

/// Answers the questions that need the bytes of files.
pub(super) trait ContentJudge {
    /// Returns whether two files have the same bytes, even if only one is stored as a large file.
    fn has_same_bytes(&self, a: &FileAppearance, b: &FileAppearance) -> bool;

    /// Combines the changes from `base` to `old` and to `present`.
    fn merge_texts(
        &self,
        old: &FileAppearance,
        base: &FileAppearance,
        present: &FileAppearance,
    ) -> Result<Vec<u8>, UndoObstacle>;
}

impl FileAppearance {
    pub(super) fn set_text(&mut self, bytes: Vec<u8>) {
        self.content = (FileKind::File, id_of(ObjectKind::Blob, &bytes));
        self.staged = Some(Arc::new(bytes));
    }
}

fn revert_value<T: PartialEq + Clone>(
    before: &T,
    after: &T,
    present: &T,
) -> Result<T, UndoObstacle> {
    if before == after || present == before {
        Ok(present.clone())
    } else if present == after {
        Ok(before.clone())
    } else {
        Err(UndoObstacle::ChangedLater)
    }
}

fn revert_attributes(
    before: &UndoableAttributes,
    after: &UndoableAttributes,
    present: &UndoableAttributes,
) -> Result<UndoableAttributes, UndoObstacle> {
    // No change can take an owner away again.
    let revert_owner = |before: Option<u32>, after, present| match before {
        Some(_) => revert_value(&before, &after, &present),
        None => Ok(present),
    };
    let mut xattrs = present.xattrs.clone();
    for name in before.xattrs.keys().chain(after.xattrs.keys()) {
        let [old, base, now] = [before, after, present].map(|side| side.xattrs.get(name));
        match revert_value(&old, &base, &now)? {
            Some(value) => xattrs.insert(name.clone(), value.clone()),
            None => xattrs.remove(name),
        };
    }
    Ok(UndoableAttributes {
        mode: revert_value(&before.mode, &after.mode, &present.mode)?,
        uid: revert_owner(before.uid, after.uid, present.uid)?,
        gid: revert_owner(before.gid, after.gid, present.gid)?,
        xattrs,
    })
}

/// Returns the state of a file without one transition. `None` stands for an absent file.
pub(super) fn revert_transition(
    transition: &FileTransition,
    present: Option<FileAppearance>,
    judge: &dyn ContentJudge,
) -> Result<Option<FileAppearance>, UndoObstacle> {
    let (before, after, mut file) = match (&transition.before, &transition.after, present) {
        (Some(before), Some(after), Some(present)) => (before, after, present),
        (Some(_), Some(_), None) => return Err(UndoObstacle::DeletedLater),
        (before, None, present) => return Ok(present.or_else(|| before.clone())),
        (None, Some(_), None) => return Ok(None),
        (None, Some(after), Some(present)) => {
            let is_untouched = present.place == after.place
                && present.attributes == after.attributes
                && judge.has_same_bytes(&present, after);
            return is_untouched
                .then_some(None)
                .ok_or(UndoObstacle::ChangedLater);
        }
    };

    file.place = revert_value(&before.place, &after.place, &file.place)?;
    file.attributes = revert_attributes(&before.attributes, &after.attributes, &file.attributes)?;
    if judge.has_same_bytes(before, after) || judge.has_same_bytes(&file, before) {
        return Ok(Some(file));
    }
    if judge.has_same_bytes(&file, after) {
        file.content = before.content;
        file.staged.clone_from(&before.staged);
    } else {
        file.set_text(judge.merge_texts(before, after, &file)?);
    }
    Ok(Some(file))
}

/// Lists the lines of an ignore file that are patterns.
fn list_patterns(text: &[u8]) -> Vec<&[u8]> {
    let lines = text.split(|byte| *byte == b'\n');
    let lines = lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    lines
        .filter(|line| !line.trim_ascii().is_empty() && !line.starts_with(b"#"))
        .collect()
}

/// Lists the patterns of `text` that `other` lacks.
pub(super) fn list_extra_patterns<'a>(text: &'a [u8], other: &[u8]) -> Vec<&'a [u8]> {
    let known = std::collections::HashSet::<&[u8]>::from_iter(list_patterns(other));
    let mut patterns = list_patterns(text);
    patterns.retain(|pattern| !known.contains(pattern));
    patterns
}

/// Adds the patterns of an ignore file that its reverted text lacks. Returns `None` if the undo would only remove patterns.
pub(super) fn keep_patterns(present: &[u8], reverted: &[u8]) -> Option<Vec<u8>> {
    let kept = list_extra_patterns(present, reverted);
    if kept.is_empty() {
        return Some(reverted.to_vec());
    }
    if list_extra_patterns(reverted, present).is_empty() {
        return None;
    }

    // The last matching pattern wins, so this order lets no kept pattern release a file.
    let (exceptions, others): (Vec<_>, Vec<_>) = kept
        .into_iter()
        .partition(|pattern| pattern.starts_with(b"!"));
    let old = reverted.strip_suffix(b"\n").unwrap_or(reverted);
    let mut text = [exceptions, vec![old], others].concat().join(&b'\n');
    text.push(b'\n');
    Some(text)
}

/// Returns whether an ignore file has all patterns of its old text, and no new exception.
pub(super) fn hides_as_much(text: &[u8], old: &[u8]) -> bool {
    let added = list_extra_patterns(text, old);
    list_extra_patterns(old, text).is_empty() && !added.iter().any(|line| line.starts_with(b"!"))
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::FileId;
    use cellfs_base::name::EntryName;
    use cellfs_base::path::VolumePath;
    use cellfs_model::merge_drivers::MergeDriver;
    use cellfs_model::record::model::NO_BLOB;

    use super::*;
    use crate::entries::changes::{NameInDirectory, look_alike};

    struct LineJudge;

    impl ContentJudge for LineJudge {
        fn has_same_bytes(&self, a: &FileAppearance, b: &FileAppearance) -> bool {
            a.content == b.content
        }

        fn merge_texts(
            &self,
            old: &FileAppearance,
            base: &FileAppearance,
            present: &FileAppearance,
        ) -> Result<Vec<u8>, UndoObstacle> {
            let [old, base, present] =
                [old, base, present].map(|file| file.staged.clone().unwrap());
            let merged = MergeDriver::Text.merge(&old, &base, &present);
            merged.ok_or(UndoObstacle::ChangedLater)
        }
    }

    /// Parses `NAME:LINES:MODE` with a line for each letter, or `-` for an absent file.
    fn parse(text: &str) -> Option<FileAppearance> {
        let [name, lines, mode] = Vec::from_iter(text.split(':')).try_into().ok()?;
        let mut file = FileAppearance {
            record: FileId::ROOT,
            file: FileId::ROOT,
            place: NameInDirectory {
                dir: FileId::ROOT,
                name: EntryName::new(name).unwrap(),
            },
            path: VolumePath::default(),
            content: (FileKind::File, NO_BLOB),
            staged: None,
            attributes: UndoableAttributes {
                mode: mode.parse().unwrap(),
                ..UndoableAttributes::default()
            },
            mtime: 0,
            has_other_names: false,
        };
        file.set_text(lines.bytes().flat_map(|line| [line, b'\n']).collect());
        Some(file)
    }

    #[test]
    fn later_work_is_merged_or_keeps_the_file_as_it_is() {
        use UndoObstacle::{ChangedLater, DeletedLater};
        for (states, expected) in [
            ("f:abc:6 f:Xbc:6 f:Xbc:6", Ok("f:abc:6")),
            ("f:abc:6 f:Xbc:6 g:XbY:7", Ok("g:abY:7")),
            ("f:abc:6 f:Xbc:6 f:Ybc:6", Err(ChangedLater)),
            ("f:abc:6 f:Xbc:6 f:abc:6", Ok("f:abc:6")),
            ("f:abc:6 f:Xbc:6 -", Err(DeletedLater)),
            ("f:a:6 g:a:7 g:Y:7", Ok("f:Y:6")),
            ("f:a:6 g:a:6 h:a:6", Err(ChangedLater)),
            ("f:a:6 f:X:7 f:X:5", Err(ChangedLater)),
            ("f:a:6 - -", Ok("f:a:6")),
            ("f:a:6 - f:Y:6", Ok("f:Y:6")),
            ("- f:a:6 f:a:6", Ok("-")),
            ("- f:a:6 -", Ok("-")),
            ("- f:a:6 f:aY:6", Err(ChangedLater)),
            ("- f:a:6 g:a:6", Err(ChangedLater)),
            ("- f:a:6 f:a:7", Err(ChangedLater)),
        ] {
            let [before, after, present] = Vec::from_iter(states.split(' ').map(parse))
                .try_into()
                .unwrap();
            let found = revert_transition(&FileTransition { before, after }, present, &LineJudge);
            match (found, expected.map(parse)) {
                (Ok(found), Ok(expected)) => {
                    assert!(
                        look_alike(found.as_ref(), expected.as_ref()),
                        "{states}: {found:?}"
                    );
                }
                (found, expected) => assert_eq!(found.err(), expected.err(), "{states}"),
            }
        }
    }

    #[test]
    fn an_ignore_file_gains_its_old_patterns_and_loses_none() {
        for (present, reverted, expected) in [
            ("a\n", "a\nb\n", Some("a\nb\n")),
            ("a\nb\n", "a\n", None),
            ("# new\na\n", "a\n", Some("a\n")),
            ("x\n!y\n", "a", Some("!y\na\nx\n")),
        ] {
            let text = keep_patterns(present.as_bytes(), reverted.as_bytes());
            assert_eq!(text.as_deref(), expected.map(str::as_bytes), "{present}");
        }
        assert!(hides_as_much(b"a\r\nb\n", b"# old\na\n"));
        assert!(!hides_as_much(b"b\n", b"a\n"));
        assert!(!hides_as_much(b"a\n!b\n", b"a\n"));
    }
}

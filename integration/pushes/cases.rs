//! Cases that a bare repository cannot model: nodes that are apart, odd objects, broken ref files.

use cellfs_base::id::Oid;
use cellfs_storage::git::objects::ObjectKind;
use cellfs_volume::fs::{RawFolderName, RenameMode};
use cellfs_volume::inodes::inode::ROOT_INO;

use crate::local_cell::{FileTexts, LocalCell, visible_refs};

fn files(pairs: &[(&str, &str)]) -> FileTexts {
    pairs
        .iter()
        .map(|(path, text)| ((*path).to_owned(), (*text).to_owned()))
        .collect()
}

impl LocalCell {
    #[track_caller]
    fn set(&self, node: usize, name: &str, new: Option<Oid>) {
        let update = self.update(node, &format!("refs/{name}"), new);
        assert_eq!(self.send(node, vec![update], false), [Ok(())], "{name}");
    }

    #[track_caller]
    fn push_files(
        &self,
        node: usize,
        name: &str,
        parent: Option<Oid>,
        pairs: &[(&str, &str)],
    ) -> Oid {
        let commit = self.commit(parent, self.tree(&files(pairs)));
        self.set(node, name, Some(commit));
        commit
    }

    /// Restarts the cell and returns the refs below a prefix, on which all nodes must agree.
    fn agreed_refs(&mut self, prefix: &str) -> Vec<(String, Oid)> {
        self.sync();
        self.restart();
        let of = |node: usize| -> Vec<(String, Oid)> {
            let all = visible_refs(&self.nodes[node].repo).into_iter();
            all.map(|(name, id)| (name.replacen("refs/", "", 1), id))
                .filter(|(name, _)| name.starts_with(prefix))
                .collect()
        };
        assert_eq!(of(0), of(1));
        of(0)
    }

    fn raw_tree(&self, entries: &[(&str, Oid)]) -> Oid {
        let encoded = entries
            .iter()
            .flat_map(|(text, id)| [text.as_bytes(), b"\0", id.as_slice()].concat());
        self.put(ObjectKind::Tree, encoded.collect::<Vec<u8>>())
    }
}

#[test]
fn refs_created_apart_all_survive_and_deleted_copies_stay_deleted() {
    let mut cell = LocalCell::new(2);
    let root = cell.push_files(0, "heads/main", None, &[("a", "1")]);
    cell.sync();
    let outer = cell.push_files(0, "heads/f", Some(root), &[]);
    let inner = cell.push_files(1, "heads/f/x", Some(root), &[]);
    for (node, commit) in [(0, root), (1, inner)] {
        cell.set(node, "tags/v", Some(commit));
        cell.set(node, "heads/x", Some(commit));
    }
    let copy = format!("heads/f-x.conflict-{}", inner.to_hex_with_len(8));
    assert_eq!(
        cell.agreed_refs("heads/f"),
        [("heads/f".to_owned(), outer), (copy.clone(), inner)]
    );
    assert_eq!(cell.agreed_refs("heads/x"), [("heads/x".to_owned(), inner)]);
    let tags = cell.agreed_refs("tags/");
    assert_eq!(tags.len(), 2, "a tag does not fast-forward");
    cell.set(0, &copy, None);
    cell.set(1, "heads/f", None);
    cell.set(1, "tags/v", None);
    assert_eq!(cell.agreed_refs("heads/f"), []);
    assert_eq!(
        cell.agreed_refs("tags/"),
        tags[1..],
        "the copy does not take the name"
    );
}

#[test]
fn different_first_branches_pushed_apart_both_survive() {
    let mut cell = LocalCell::new(2);
    cell.push_files(0, "heads/master", None, &[("a", "1")]);
    cell.push_files(1, "heads/trunk", None, &[("b", "2")]);
    cell.sync();
    assert_eq!(cell.read_default(0), cell.read_default(1));
    assert_eq!(cell.agreed_refs("heads/").len(), 2);
    assert_eq!(cell.folder_files(1), files(&[("a", "1"), ("b", "2")]));
}

#[test]
fn pushes_without_a_pull_merge_with_edits_and_moves_in_the_folder() {
    let mut cell = LocalCell::new(1);
    let root = cell.push_files(
        0,
        "heads/main",
        None,
        &[("t", "1\n2\n3\n4\n5\n"), ("m", "old")],
    );
    cell.write(0, "t", Some("one\n2\n3\n4\n5\n"));
    cell.folder(0)
        .rename(
            RawFolderName::new(ROOT_INO, b"m"),
            RawFolderName::new(ROOT_INO, b"moved"),
            RenameMode::Replace,
        )
        .expect("renamed");
    let next = cell.push_files(
        0,
        "heads/main",
        Some(root),
        &[("t", "1\n2\n3\n4\nkey\n"), ("m", "old"), ("key", "k")],
    );
    cell.restart();
    cell.push_files(
        0,
        "heads/main",
        Some(next),
        &[("t", "1\n2\n3\n4\nkey 2\n"), ("m", "new"), ("key", "k")],
    );
    assert_eq!(
        cell.folder_files(0),
        files(&[
            ("t", "one\n2\n3\n4\nkey 2\n"),
            ("moved", "new"),
            ("key", "k")
        ])
    );
    // Writing the same bytes again does not protect a file from the forced push.
    cell.write(0, "key", Some("k"));
    cell.push_files(
        0,
        "heads/main",
        Some(root),
        &[("t", "1\n2\n3\n4\nfive\n"), ("m", "new")],
    );
    assert_eq!(
        cell.folder_files(0),
        files(&[("t", "one\n2\n3\n4\nfive\n"), ("moved", "new")])
    );
}

#[test]
fn an_amended_folder_commit_replaces_the_original() {
    let cell = LocalCell::new(1);
    cell.push_files(0, "heads/main", None, &[("a", "1")]);
    cell.write(0, "secret", Some("key"));
    let original = cell.pull(0, None).expect("a commit");
    cell.write(0, "later", Some("2"));
    let mut amended = cell.read_commit(original);
    amended.tree = cell.tree(&files(&[("a", "1")]));
    amended.committer = b"A <a@b> 1 +0000".to_vec();
    cell.set(0, "heads/main", amended.put(&cell.objects).ok());
    assert_eq!(cell.folder_files(0), files(&[("a", "1"), ("later", "2")]));
    assert!(!cell.history(cell.read_default(0)).contains(&original));
}

#[test]
fn odd_objects_replicate_and_cause_no_extra_commit() {
    let mut cell = LocalCell::new(2);
    let blob = cell.put(ObjectKind::Blob, "x");
    let inner = cell.raw_tree(&[("100664 f", blob)]);
    let tree = cell.raw_tree(&[
        ("040000 d", inner),
        ("40000 e", cell.raw_tree(&[])),
        ("0100775 g", blob),
    ]);
    let mut tip = None;
    for (author, end) in [
        ("A <a@b> 1 +05:30", "\nm\n"),
        ("A 1 +0000", ""),
        ("A <a@b 01 +0000", "flag\n\n"),
    ] {
        let parent = tip.map(|id| format!("parent {id}\n")).unwrap_or_default();
        let commit = cell.put(
            ObjectKind::Commit,
            format!("tree {tree}\n{parent}author {author}\ncommitter {author}\n{end}"),
        );
        let tag = cell.put(
            ObjectKind::Tag,
            format!("object {commit}\ntype commit\ntag v\ntagger {author}\n"),
        );
        tip = Some(commit);
        cell.set(0, "heads/main", tip);
        cell.set(0, "tags/v", Some(tag));
        assert_eq!(cell.agreed_refs("tags/"), [("tags/v".to_owned(), tag)]);
        assert_eq!(cell.read_default(1), tip);
    }
    let plain = cell.push_files(1, "heads/main", tip, &[("d/f", "x")]);
    assert_eq!(cell.read_default(1), Some(plain));
}

#[test]
fn a_tree_that_expands_to_billions_of_files_is_refused() {
    let cell = LocalCell::new(1);
    let leaf = cell.tree(&files(&[("f", "x")]));
    let tree = (0..40).fold(leaf, |below, _| {
        cell.raw_tree(&[("40000 a", below), ("40000 b", below)])
    });
    let update = cell.update(0, "refs/heads/main", Some(cell.commit(None, tree)));
    let refusal = cell
        .send(0, vec![update], false)
        .remove(0)
        .expect_err("refused");
    assert!(refusal.contains("repeated directories"), "{refusal}");
}

#[test]
fn such_a_tree_is_also_refused_in_an_ancestor_that_claims_to_be_by_a_node() {
    let cell = LocalCell::new(1);
    let leaf = cell.tree(&files(&[("f", "x")]));
    let tree = (0..40).fold(leaf, |below, _| {
        cell.raw_tree(&[("40000 a", below), ("40000 b", below)])
    });
    let person = "a <a@cellfs> 1 +0000";
    let text = format!(
        "tree {tree}\nauthor {person}\ncommitter {person}\ncellfs-dot 00000000000000a1 1\n\nmany\n"
    );
    let parent = cell.put(ObjectKind::Commit, text.into_bytes());
    let update = cell.update(0, "refs/heads/main", Some(cell.commit(Some(parent), leaf)));
    let refusal = cell
        .send(0, vec![update], false)
        .remove(0)
        .expect_err("refused");
    assert!(refusal.contains("repeated directories"), "{refusal}");
}

#[test]
fn an_unwritable_ref_is_reported_and_written_after_the_repair() {
    let mut cell = LocalCell::new(1);
    let commit = cell.push_files(0, "heads/main", None, &[("a", "1")]);
    cell.set(0, "tags/v", Some(commit));
    let head = cell.nodes[0].repo.path().join("HEAD");
    std::fs::remove_file(&head).expect("removed");
    std::fs::create_dir(&head).expect("made");
    cell.restart();
    assert!(cell.nodes[0].warnings().lines()[0].contains("HEAD: Is a directory"));
    cell.set(0, "tags/w", Some(commit));
    assert_eq!(visible_refs(&cell.nodes[0].repo).len(), 3);
    std::fs::remove_dir(&head).expect("removed");
    cell.read_default(0);
    assert!(head.is_file() && cell.nodes[0].warnings().lines().is_empty());
}

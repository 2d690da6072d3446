//! Tests of hard links, including random operations checked against a POSIX model.

use testkit::SeededRng;

use super::*;
use std::collections::BTreeSet;

/// Reference model: file contents, and a map from name to file.
#[derive(Debug, Clone, Default)]
struct HardLinkModel {
    files: Vec<String>,
    names: BTreeMap<String, usize>,
}

impl HardLinkModel {
    fn names_of(&self, file: usize) -> u32 {
        let all = self.names.values().filter(|f| **f == file);
        u32::try_from(all.count()).unwrap()
    }

    fn check(&self, f: &VolumeFs, said: &str) {
        let found: BTreeSet<String> = tree_contents(f)
            .into_iter()
            .filter(|(_, e)| e.0 == FileKind::File)
            .map(|(n, _)| n.trim_start_matches('/').to_owned())
            .collect();
        let wanted: BTreeSet<String> = self.names.keys().cloned().collect();
        assert_eq!(found, wanted, "{said}");
        let mut inos: BTreeMap<usize, InodeNumber> = BTreeMap::new();
        for (name, file) in &self.names {
            assert_eq!(get(f, name), self.files[*file], "{name} {said}");
            let ino = walk(f, name);
            let stat = f.getattr(ino).unwrap();
            assert_eq!(stat.nlink, self.names_of(*file), "names of {name} {said}");
            assert_eq!(
                *inos.entry(*file).or_insert(ino),
                ino,
                "inode of {name} {said}"
            );
        }
        let all: BTreeSet<InodeNumber> = inos.values().copied().collect();
        assert_eq!(all.len(), inos.len(), "one inode a file {said}");
    }
}

fn number(name: &str, default: u64) -> u64 {
    let set = std::env::var(name).ok();
    set.and_then(|s| s.parse().ok()).unwrap_or(default)
}

fn dir_and_name<'a>(f: &VolumeFs, path: &'a str) -> RawFolderName<'a> {
    let (dir, name) = split(path);
    RawFolderName::new(walk(f, dir), name.as_bytes())
}

fn history(seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    let at = |n: u8| dir.path().join(n.to_string());
    let mut v = volume(&at(1), 1);
    let other = volume(&at(2), 2);
    // Without background commits, a crash leaves several steps to recovery.
    let open = |v: &Arc<Volume>| {
        if seed % 2 == 1 {
            v.pause_commits();
        }
        fs(v)
    };
    let mut f = open(&v);
    f.mkdir(ROOT_INO, b"d", 0o755, ME).unwrap();
    let mut rng = SeededRng::new(seed);
    let mut random = |bound: usize| rng.below(bound);
    let paths = ["a", "b", "c", "d/a", "d/b"];
    let mut m = HardLinkModel::default();
    let mut said: Vec<String> = vec![format!("seed {seed}")];
    for step in 0..60 {
        let one = paths[random(5)];
        let two = paths[random(5)];
        let from = dir_and_name(&f, one);
        let to = dir_and_name(&f, two);
        let old = m.names.get(one).copied();
        let new = m.names.get(two).copied();
        let text = format!("{step} of {seed}");
        match (random(12), old, new) {
            (0 | 1, None, _) => {
                put(&f, one, &text);
                m.names.insert(one.to_owned(), m.files.len());
                m.files.push(text);
                said.push(format!("create {one}"));
            }
            (0 | 1, Some(file), _) => {
                put(&f, one, &text);
                m.files[file] = text;
                said.push(format!("write {one}"));
            }
            (2..=4, Some(file), None) => {
                f.link(walk(&f, one), to.dir, to.name).unwrap();
                m.names.insert(two.to_owned(), file);
                said.push(format!("ln {one} {two}"));
            }
            (5 | 6, Some(_), _) => {
                f.unlink(from.dir, from.name).unwrap();
                m.names.remove(one);
                said.push(format!("rm {one}"));
            }
            (7 | 8, Some(file), _) => {
                f.rename(from, to, RenameMode::Replace).unwrap();
                // POSIX: a rename between links of the same file does nothing.
                if new != old {
                    m.names.remove(one);
                    m.names.insert(two.to_owned(), file);
                }
                said.push(format!("mv {one} {two}"));
            }
            (9, Some(a), Some(b)) => {
                f.exchange(from, to).unwrap();
                m.names.insert(one.to_owned(), b);
                m.names.insert(two.to_owned(), a);
                said.push(format!("exchange {one} {two}"));
            }
            (10, _, _) => {
                v.flush_all().unwrap();
                said.push("commit".to_owned());
            }
            (11, _, _) if random(3) == 0 => {
                drop(f);
                v = crash(&v, &at(1), 1);
                f = open(&v);
                said.push("crash".to_owned());
            }
            _ => continue,
        }
        if random(2) == 0 {
            m.check(&f, &said.join(", "));
            said.push("look".to_owned());
        }
        if random(20) == 0 {
            sync(&v, &other);
            said.push("sync".to_owned());
            m.check(&fs(&other), &format!("elsewhere: {}", said.join(", ")));
        }
    }
    m.check(&f, &said.join(", "));
    let before = snapshots::head(&v);
    for name in m.names.keys().filter(|_| random(3) > 0) {
        let at = dir_and_name(&f, name);
        f.unlink(at.dir, at.name).unwrap();
        said.push(format!("rm {name}"));
    }
    v.flush_all().unwrap();
    snapshots::restore(&v, "", &before).unwrap();
    said.push("restore".to_owned());
    sync(&v, &other);
    m.check(&fs(&other), &format!("elsewhere: {}", said.join(", ")));
    m.check(&f, &said.join(", "));
    for v in [&v, &other] {
        v.publish_main().unwrap();
        fsck(v);
        v.stop().unwrap();
    }
}

#[test]
fn hard_links_match_the_posix_model() {
    let first = number("CELLFS_SEED", 0);
    for seed in first..first + number("CELLFS_HISTORIES", 6) {
        history(seed);
    }
}

#[test]
fn a_link_of_a_backup_stays_a_link_of_the_backup() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    put(&f, "a", "old");
    v.flush_all().unwrap();
    let a = RawFolderName::new(ROOT_INO, b"a");
    f.rename(
        a,
        RawFolderName::new(ROOT_INO, b"a~"),
        RenameMode::NoReplace,
    )
    .unwrap();
    f.link(walk(&f, "a~"), ROOT_INO, b"x").unwrap();
    put(&f, "a", "new");
    v.flush_all().unwrap();
    let all = ["a", "a~", "x"].map(|n| get(&f, n));
    assert_eq!(all, ["new", "old", "old"]);
    assert_eq!(walk(&f, "x"), walk(&f, "a~"));
    v.stop().unwrap();
}

#[test]
fn removing_the_last_link_survives_a_crash() {
    let ways = ["removed", "replaced"].into_iter();
    for (way, is_write_committed) in ways.flat_map(|way| [(way, false), (way, true)]) {
        let dir = tempfile::tempdir().unwrap();
        let v = volume(dir.path(), 1);
        v.pause_commits();
        let f = fs(&v);
        put(&f, "a", "old");
        f.mkdir(ROOT_INO, b"d", 0o755, ME).unwrap();
        v.flush_all().unwrap();
        f.link(walk(&f, "a"), ROOT_INO, b"b").unwrap();
        v.flush_all().unwrap();
        f.unlink(ROOT_INO, b"a").unwrap();
        put(&f, "other", "other");
        v.flush_all().unwrap();
        let b = walk(&f, "b");
        f.open(b, true, false).unwrap();
        f.write(b, 0, b"new").unwrap();
        f.fsync(b).unwrap();
        if is_write_committed {
            v.commit_now().unwrap();
        }
        let b = RawFolderName::new(ROOT_INO, b"b");
        if way == "removed" {
            f.unlink(b.dir, b.name).unwrap();
        } else {
            let other = RawFolderName::new(ROOT_INO, b"other");
            f.rename(other, b, RenameMode::Replace).unwrap();
        }
        let before = tree_contents(&f);
        drop(f);
        let v = crash(&v, dir.path(), 1);
        let f = fs(&v);
        let names: Vec<String> = tree_contents(&f).into_keys().collect();
        let wanted: Vec<String> = before.into_keys().collect();
        assert_eq!(names, wanted, "{way}, {is_write_committed}");
        v.stop().unwrap();
    }
}

#[test]
fn link_to_combined_identical_files_converges() {
    for turn in 0..4 {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let a = volume(dirs[0].path(), 1);
        let b = volume(dirs[1].path(), 2);
        let fa = fs(&a);
        let fb = fs(&b);
        put(&fa, "f", "same");
        put(&fb, "f", "same");
        sync(&a, &b);
        let f = walk(&fa, "f");
        fa.link(f, ROOT_INO, b"g").unwrap();
        a.flush_all().unwrap();
        assert_eq!([walk(&fa, "f"), walk(&fa, "g")], [f, f], "{turn}");
        if turn % 2 == 0 {
            fb.unlink(ROOT_INO, b"f").unwrap();
            put(&fb, "f", "same");
        }
        sync(&a, &b);
        assert_eq!(tree_contents(&fa), tree_contents(&fb), "{turn}");
        let one = |f: &VolumeFs| walk(f, "f") == walk(f, "g");
        assert_eq!(one(&fa), one(&fb), "{turn}");
        a.stop().unwrap();
        b.stop().unwrap();
    }
}

#[test]
fn conflict_copy_can_be_moved_while_changes_are_held_back() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let a = volume(dirs[0].path(), 1);
    let b = volume(dirs[1].path(), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    put(&fb, "f", "there");
    b.flush_all().unwrap();
    std::thread::sleep(Duration::from_millis(5));
    put(&fa, "f", "here");
    fa.link(walk(&fa, "f"), ROOT_INO, b"other").unwrap();
    sync(&a, &b);
    let copy = tree_contents(&fa)
        .into_keys()
        .find(|n| n.contains("conflict"));
    let copy = copy.unwrap().trim_start_matches('/').to_owned();
    assert_eq!(get(&fa, &copy), "there");
    // The open writer holds back the removal of the name.
    let ino = walk(&fa, "other");
    fa.open(ino, true, false).unwrap();
    fa.write(ino, 0, b"more").unwrap();
    put(&fa, "tmp", "new");
    let name = |name| RawFolderName::new(ROOT_INO, name);
    fa.rename(name(b"tmp".as_slice()), name(b"f"), RenameMode::Replace)
        .unwrap();
    put(&fa, &copy, "mine");
    fa.rename(name(copy.as_bytes()), name(b"g"), RenameMode::NoReplace)
        .unwrap();
    fa.release(ino, true);
    sync(&a, &b);
    for f in [&fa, &fb] {
        let names: Vec<String> = tree_contents(f).into_keys().collect();
        assert_eq!(names, ["/f", "/g", "/other"]);
        assert_eq!((get(f, "f"), get(f, "g")), ("new".into(), "mine".into()));
        assert_eq!(get(f, "other"), "more");
    }
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn writes_survive_concurrent_removal_of_all_links() {
    let dir = tempfile::tempdir().unwrap();
    let at = |n: u8| dir.path().join(n.to_string());
    let a = volume(&at(1), 1);
    let b = volume(&at(2), 2);
    let f = fs(&a);
    let g = fs(&b);
    put(&g, "f", "first\n");
    sync(&a, &b);
    // Node a removes the file, unaware of the new link, and reuses the name.
    let from = RawFolderName::new(ROOT_INO, b"f");
    let to = RawFolderName::new(ROOT_INO, b"h");
    f.rename(from, to, RenameMode::NoReplace).unwrap();
    f.unlink(ROOT_INO, b"h").unwrap();
    put(&f, "f", "another\n");
    a.flush_all().unwrap();
    let ino = walk(&g, "f");
    g.link(ino, ROOT_INO, b"g").unwrap();
    b.flush_all().unwrap();
    b.pause_commits();
    g.open(ino, true, false).unwrap();
    g.write(ino, 6, b"second\n").unwrap();
    pull(&a, &b);
    // Node b replaces the link and keeps writing, since b still sees the original name.
    put(&g, ".tmp", "third\n");
    let from = RawFolderName::new(ROOT_INO, b".tmp");
    let to = RawFolderName::new(ROOT_INO, b"g");
    g.rename(from, to, RenameMode::Replace).unwrap();
    g.write(ino, 13, b"fourth\n").unwrap();
    g.release(ino, true);
    sync(&a, &b);
    let shown = tree_contents(&f);
    assert_eq!(shown, tree_contents(&g));
    let text = String::from_utf8(shown.into_values().flat_map(|e| e.3).collect()).unwrap();
    for line in ["another", "second", "third", "fourth"] {
        assert!(text.contains(line), "{line}: {text}");
    }
    a.stop().unwrap();
    b.stop().unwrap();
}

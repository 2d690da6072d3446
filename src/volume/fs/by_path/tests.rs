//! Tests of batches, attributes and `stat` on a real volume.

use std::sync::Arc;

use cellfs_base::id::NodeId;
use cellfs_base::precondition::RequestConditions;
use cellfs_commits::view::HeadInfo;
use cellfs_past::VolumeHistory;
use tempfile::TempDir;

use super::*;
use crate::VolumeStart;
use crate::fs::{CallerCredentials, VolumeFs};
use crate::inodes::inode::ROOT_INO;
use crate::ordered::CommitMode;
use crate::{AuthorIdentity, CommitListener, Volume};

struct Unheard;

impl CommitListener for Unheard {
    fn committed(&self, _: &cellfs_base::id::VolumeName, _: &HeadInfo, _: Option<Vec<u8>>) {}
}

struct TestVolume(
    Arc<Volume>,
    #[expect(dead_code, reason = "deletes on drop")] TempDir,
);

type Change = (PathChange, NewContent);

fn path(text: &str) -> VolumePath {
    VolumePath::new(text.as_bytes()).unwrap()
}

fn change(at: &str, edit: PathEdit, text: &str) -> Change {
    let path = path(at);
    let conditions = RequestConditions::default();
    let change = PathChange {
        path,
        edit,
        conditions,
    };
    (change, NewContent::Bytes(text.into()))
}

fn write(at: &str, text: &str) -> Change {
    change(at, PathEdit::Write(WriteAttributes::default()), text)
}

fn delete(at: &str) -> Change {
    change(at, PathEdit::Delete { is_recursive: true }, "")
}

fn transfer(from: &str, to: &str, is_copy: bool) -> Change {
    let to = path(to);
    let overwrites = true;
    change(
        from,
        PathEdit::Transfer {
            to,
            is_copy,
            overwrites,
        },
        "",
    )
}

fn xattr(name: &str, value: Option<&str>) -> WriteAttributes {
    WriteAttributes {
        xattrs: vec![(name.into(), value.map(Into::into))],
        ..WriteAttributes::default()
    }
}

impl TestVolume {
    fn with(changes: Vec<Change>) -> Self {
        let dir = TempDir::new().unwrap();
        let name = "cell".parse().unwrap();
        let author = AuthorIdentity {
            node: NodeId([1; 32]),
            name: "n1".into(),
        };
        let at = dir.path().join("volume");
        let volume = Volume::open(
            &at,
            name,
            author,
            Arc::new(Unheard),
            4 << 20,
            VolumeStart::Recover,
        );
        let volume = Self(volume.unwrap(), dir);
        volume.edit(changes).unwrap();
        volume
    }

    fn edit(&self, changes: Vec<Change>) -> Result<Vec<bool>, PathRefusal> {
        let author = "token".into();
        let is_confined = false;
        match edit(
            &self.0,
            EditRequest {
                changes,
                author,
                is_confined,
            },
        ) {
            Ok(done) => Ok(done.created),
            Err(PathError::Refused(refusal)) => Err(refusal),
            Err(error) => panic!("{error}"),
        }
    }

    fn reader(&self) -> PathReader {
        let history = VolumeHistory::new(self.0.repo.clone());
        PathReader::open(
            &self.0,
            history,
            VolumePath::ROOT,
            None,
            PathVisibility::Folder,
        )
        .unwrap()
    }

    fn stat(&self, at: &str) -> PathStatus {
        self.reader().stat(&path(at)).unwrap()
    }

    /// Returns `NAME=CONTENT` for every file.
    fn files(&self) -> Vec<String> {
        let reader = self.reader();
        let query = cellfs_base::listing::ListingQuery {
            limit: usize::MAX / 2,
            is_recursive: true,
            ..Default::default()
        };
        let page = reader.list(VolumePath::ROOT, reader.snapshot.root(), &query);
        let show = |name: &VolumePath| {
            let bytes = reader.snapshot.bytes(&reader.require(name).unwrap().blob);
            format!("{name}={}", String::from_utf8_lossy(&bytes.unwrap()))
        };
        let entries = page.unwrap().entries;
        entries.iter().map(|entry| show(&entry.name)).collect()
    }

    fn commits(&self) -> u64 {
        self.0.view().heads.iter().map(|head| head.stamp.seq).sum()
    }
}

impl Drop for TestVolume {
    fn drop(&mut self) {
        self.0.stop().unwrap();
    }
}

#[test]
fn a_batch_is_one_commit_and_its_changes_share_new_directories() {
    let volume = TestVolume::with(vec![write("a", "1"), write("b", "2"), write("d/c", "3")]);
    let before = volume.commits();
    let created = volume.edit(vec![
        write("a", "4"),
        transfer("a", "new/old-a", true),
        transfer("b", "new/deep/b", false),
        write("new/deep/e", "5"),
        delete("d"),
    ]);
    assert_eq!(created, Ok(vec![false, true, true, true, false]));
    assert_eq!(volume.commits(), before + 1);
    let expected = ["a=4", "new/deep/b=2", "new/deep/e=5", "new/old-a=1"];
    assert_eq!(volume.files(), expected);
    let deep = volume.reader().require(&path("new/deep")).unwrap().dir;
    use cellfs_past::snapshot::SnapshotDirId;
    assert!(matches!(deep, Some(SnapshotDirId::Ids(ids)) if ids.len() == 1));
}

#[test]
fn one_failing_change_fails_the_whole_batch() {
    let volume = TestVolume::with(vec![write("a", "1"), write("d/b", "2")]);
    let before = volume.commits();
    let tag = volume.stat("a").description.etag;
    let if_match = |tag: &str| {
        let mut conditional = write("a", "3");
        conditional.0.conditions.if_match = Some(vec![tag.to_owned()]);
        conditional
    };
    let plain_delete = change(
        "d",
        PathEdit::Delete {
            is_recursive: false,
        },
        "",
    );
    for (last, refusal) in [
        (
            if_match("old"),
            PathRefusal::ConditionFailed(path("a"), Some(tag.clone())),
        ),
        (delete("missing"), PathRefusal::NotFound(path("missing"))),
        (plain_delete, PathRefusal::NotEmpty(path("d"))),
        (write("d", ""), PathRefusal::IsDirectory(path("d"))),
        (write("a/x", ""), PathRefusal::NotDirectory(path("a"))),
    ] {
        assert_eq!(volume.edit(vec![write("first/x", "0"), last]), Err(refusal));
    }
    assert_eq!(volume.commits(), before);
    volume.edit(vec![write("z", "0"), if_match(&tag)]).unwrap();
    assert_eq!(volume.files(), ["a=3", "d/b=2", "z=0"]);
}

fn request(author: &str, change: Change) -> EditRequest {
    EditRequest {
        changes: vec![change],
        author: author.into(),
        is_confined: false,
    }
}

#[test]
fn a_refusal_in_a_group_leaves_the_others_alone() {
    use super::edit::{GroupVerdict, edit_group};

    let volume = TestVolume::with(vec![write("a", "1"), write("b", "2"), write("d/c", "3")]);
    let before = volume.commits();
    let stale = |at| {
        let mut conditional = write(at, "never");
        conditional.0.conditions.if_match = Some(vec!["\"other\"".to_owned()]);
        conditional
    };
    let changes = [
        stale("new/x"),
        write("new/y", "4"),
        stale("gone/z"),
        delete("b"),
        delete("d"),
        stale("a"),
    ];
    let requests = changes.map(|change| request("token", change));
    let (verdicts, _) = edit_group(&volume.0, requests.into(), CommitMode::Ordinary).unwrap();
    let verdicts = verdicts.iter().map(|verdict| match verdict {
        GroupVerdict::Planned(Ok(true)) => "created",
        GroupVerdict::Planned(Ok(false)) => "changed",
        GroupVerdict::Planned(Err(_)) => "refused",
        GroupVerdict::Alone(_) => "alone",
    });
    assert_eq!(
        Vec::from_iter(verdicts),
        [
            "refused", "created", "refused", "changed", "alone", "refused"
        ]
    );
    assert_eq!(volume.files(), ["a=1", "d/c=3", "new/y=4"]);
    assert!(volume.reader().find(&path("gone")).unwrap().is_none());
    assert_eq!(volume.commits(), before + 1);
}

#[test]
fn waiting_writes_share_commits_and_one_of_two_rivals_wins() {
    let volume = TestVolume::with(vec![write("a", "1")]);
    let queue = EditQueue::default();
    let before = volume.commits();
    let (release, released) = std::sync::mpsc::channel();
    let create = |n: usize| {
        let mut exclusive = write(&format!("d/{}", n / 2), &n.to_string());
        exclusive.0.conditions.if_none_match = Some(vec!["*".to_owned()]);
        queue
            .edit(&volume.0, request("token", exclusive), CommitMode::Ordinary)
            .is_ok()
    };
    let winners: Vec<_> = std::thread::scope(|scope| {
        let (begin, has_begun) = std::sync::mpsc::channel();
        let hold = move || (begin.send(()), released.recv());
        scope.spawn(|| volume.0.while_quiescent(hold));
        has_begun.recv().unwrap();
        let writers = Vec::from_iter((0..20).map(|n| scope.spawn(move || create(n).then_some(n))));
        // The first writer leads, with the requests that were there at that moment.
        while queue.arrivals() < 20 {
            std::thread::yield_now();
        }
        release.send(()).unwrap();
        writers
            .into_iter()
            .filter_map(|writer| writer.join().unwrap())
            .collect()
    });
    let expected = Vec::from_iter(winners.iter().map(|n| format!("d/{}={n}", n / 2)));
    assert_eq!((winners.len(), &volume.files()[1..]), (10, &expected[..]));
    assert!(volume.commits() <= before + 2, "{}", volume.commits());
}

#[test]
fn changes_that_depend_on_each_other_are_refused() {
    let volume = TestVolume::with(vec![write("a", "1"), write("d/b", "2"), write("e/c", "3")]);
    let caller = CallerCredentials {
        uid: 0,
        gid: 0,
        umask: 0,
    };
    let folder = VolumeFs::new(volume.0.clone(), 1, caller);
    let a = folder.lookup(ROOT_INO, b"a").unwrap().unwrap().ino;
    folder.link(a, ROOT_INO, b"link").unwrap();
    for (batch, at) in [
        (vec![write("x", "1"), write("x", "2")], "x"),
        (vec![write("d/x", "1"), delete("d")], "d/x"),
        (vec![write("x", "1"), write("x/y", "2")], "x/y"),
        (vec![transfer("d", "x", false), write("x/y", "2")], "x/y"),
        (
            vec![transfer("a", "x", true), transfer("d/b", "x", true)],
            "x",
        ),
        (vec![write("a", "4"), write("link", "5")], "link"),
    ] {
        assert_eq!(volume.edit(batch), Err(PathRefusal::Overlap(path(at))));
    }

    let cycle = vec![transfer("d", "e/d", false), transfer("e", "d/e", false)];
    assert!(matches!(volume.edit(cycle), Err(PathRefusal::Overlap(_))));
    let alone = volume.edit(vec![transfer("d", "d/x", false)]);
    assert_eq!(alone, Err(PathRefusal::IntoItself(path("d"))));
    assert_eq!(volume.files(), ["a=1", "d/b=2", "e/c=3", "link=1"]);
}

#[test]
fn attributes_are_set_with_the_write_and_outlive_later_writes() {
    let given = WriteAttributes {
        mode: Some(0o1777),
        modified_ns: Some(1_500_000_007),
        ..xattr("user.color", Some("red"))
    };
    let volume = TestVolume::with(vec![
        change("d", PathEdit::MakeDirectory(given.clone()), ""),
        change("d/f", PathEdit::Write(given), "four"),
    ]);
    for (at, kind, size) in [("d", "directory", 0), ("d/f", "file", 4)] {
        let status = volume.stat(at);
        assert_eq!(
            (&*status.description.kind, status.description.size),
            (kind, size)
        );
        assert_eq!((status.mode, status.modified_ns), (0o1777, 1_500_000_007));
        assert_eq!(status.xattrs, [("user.color".into(), "red".into())]);
    }

    let add = PathEdit::Write(xattr("user.size", Some("9")));
    volume.edit(vec![change("d/f", add, "")]).unwrap();
    let remove = PathEdit::Write(xattr("user.color", None));
    volume.edit(vec![change("d/f", remove, "")]).unwrap();
    let status = volume.stat("d/f");
    assert!(status.mode == 0o1777 && status.modified_ns > 1_500_000_007);
    assert_eq!(status.xattrs, [("user.size".into(), "9".into())]);
    assert_eq!(volume.stat("").description.kind, "directory");
    let missing = volume.reader().stat(&path("d/g"));
    assert!(matches!(
        missing,
        Err(PathError::Refused(PathRefusal::NotFound(_)))
    ));
}

#[test]
fn attributes_cannot_grant_privileges_or_exceed_the_limits() {
    let volume = TestVolume::with(vec![write("a", "1")]);
    for attributes in [
        WriteAttributes {
            mode: Some(0o4755),
            ..WriteAttributes::default()
        },
        xattr("security.capability", Some("x")),
        xattr("system.posix_acl_access", None),
        xattr("user.", Some("x")),
        xattr("user.a\0b", Some("x")),
        xattr("user.cellfs.copies", Some("many")),
        xattr("user.long", Some(&"x".repeat(16 << 10))),
    ] {
        let refused = volume.edit(vec![change("a", PathEdit::Write(attributes), "2")]);
        assert!(
            matches!(refused, Err(PathRefusal::InvalidAttributes(..))),
            "{refused:?}"
        );
    }
    assert_eq!(volume.files(), ["a=1"]);
}

#[test]
fn the_largest_batch_fits_one_commit() {
    let files = (0..10_000).map(|n| write(&format!("{}/{n}", n % 50), &n.to_string()));
    let volume = TestVolume::with(files.collect());
    assert_eq!(volume.commits(), 1);
    assert_eq!(volume.stat("49/9999").description.size, 4);
}

#[test]
fn a_revision_replaces_only_the_version_that_it_has_seen() {
    let volume = TestVolume::with(vec![write("a", "1")]);
    let revise = |tag: &str, text| {
        let edit = PathEdit::Revise(WriteAttributes::default(), tag.to_owned());
        volume.edit(vec![change("a", edit, text)]).unwrap();
    };
    let first = volume.stat("a").description.etag;
    revise(&first, "2");
    assert_eq!(volume.files(), ["a=2"]);
    revise(&first, "3");
    let files = volume.files();
    assert!(
        matches!(&files[..], [a, copy] if a == "a=3" && copy.ends_with("=2")),
        "{files:?}"
    );
}

#[test]
fn a_rename_replaces_an_empty_directory_in_one_commit() {
    let volume = TestVolume::with(vec![
        write("a/f", "1"),
        write("full/g", "2"),
        change(
            "empty",
            PathEdit::MakeDirectory(WriteAttributes::default()),
            "",
        ),
    ]);
    let rename = |from, to| volume.edit(vec![change(from, PathEdit::Rename(path(to)), "")]);
    let before = volume.commits();
    assert_eq!(
        rename("a", "full"),
        Err(PathRefusal::NotEmpty(path("full")))
    );
    assert_eq!(
        rename("a", "full/g"),
        Err(PathRefusal::Exists(path("full/g")))
    );
    assert_eq!(
        rename("a/f", "empty"),
        Err(PathRefusal::IsDirectory(path("empty")))
    );
    assert_eq!(rename("a", "empty"), Ok(vec![false]));
    assert_eq!(volume.commits(), before + 1);
    assert_eq!(volume.files(), ["empty/f=1", "full/g=2"]);
}

#[test]
fn an_upload_under_a_temporary_name_continues_the_file() {
    let volume = TestVolume::with(vec![write("a", "old")]);
    let id = || volume.reader().require(&path("a")).unwrap().id;
    let before = id();
    volume.edit(vec![write("a.part", "new")]).unwrap();
    let rename = change("a.part", PathEdit::Rename(path("a")), "");
    volume.edit(vec![rename]).unwrap();
    assert_eq!(volume.files(), ["a=new"]);
    assert_eq!(id(), before);
}

/// Takes each step in a commit of its own, beside the file `doc`. Returns whether `doc` is still that file, and all files.
fn try_save(steps: Vec<Change>) -> (bool, Vec<String>) {
    let volume = TestVolume::with(vec![write("doc", "old")]);
    let read_id = || {
        let view = volume.0.view();
        let name = &path("doc").names()[0];
        let top = [cellfs_base::id::FileId::ROOT];
        let entry =
            cellfs_model::merge::visible::lookup(volume.0.source(&view), &view.state, &top, name);
        entry.unwrap().unwrap().id()
    };
    let first = read_id();
    for step in steps {
        volume.edit(vec![step]).unwrap();
    }
    (read_id() == first, volume.files())
}

#[test]
fn a_save_keeps_the_identity_of_its_file() {
    let rename = |from, to| transfer(from, to, false);
    let upload = || write("doc.filepart", "new");
    let finish = || rename("doc.filepart", "doc");
    for steps in [
        vec![upload(), finish()],
        vec![
            write("doc@", "new"),
            rename("doc", "doc1"),
            rename("doc@", "doc"),
            delete("doc1"),
        ],
        vec![
            write("a.tmp", "new"),
            rename("doc", "b.tmp"),
            rename("a.tmp", "doc"),
            delete("b.tmp"),
        ],
        vec![upload(), delete("doc"), finish()],
        vec![rename("doc", "doc~"), write("doc", "new"), delete("doc~")],
    ] {
        assert_eq!(try_save(steps), (true, vec!["doc=new".into()]));
    }
    for steps in [
        vec![upload(), rename("doc", "doc~"), finish()],
        vec![rename("doc", "doc~"), write("doc", "new")],
        vec![
            write("doc~", "older"),
            rename("doc", "doc~"),
            write("doc", "new"),
        ],
    ] {
        assert_eq!(
            try_save(steps),
            (true, vec!["doc=new".into(), "doc~=old".into()])
        );
    }
}

#[test]
fn in_doubt_a_name_gets_another_file() {
    let rename = |from, to| transfer(from, to, false);
    for steps in [
        vec![delete("doc"), write("doc", "new")],
        vec![rename("doc", "doc1"), write("doc", "new"), delete("doc1")],
        vec![
            write("other", "new"),
            rename("doc", "b.tmp"),
            rename("other", "doc"),
            delete("b.tmp"),
        ],
        vec![
            delete("doc"),
            write("doc.tmp", "new"),
            rename("doc.tmp", "doc"),
        ],
        vec![write("other", "new"), delete("doc"), rename("other", "doc")],
        vec![rename("doc", "doc.1"), write("doc", "new"), delete("doc.1")],
        vec![
            rename("doc", "doc~"),
            write("doc~", "edited"),
            write("doc", "new"),
            delete("doc~"),
        ],
    ] {
        assert_eq!(try_save(steps), (false, vec!["doc=new".into()]));
    }
}

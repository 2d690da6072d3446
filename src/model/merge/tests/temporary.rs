//! Examples for temporary files in deleted directories (merge rule 6).

use crate::merge::intent;
use crate::record::model::FileKind;
use crate::test_kit::MergeTestWorld;

const SWAP: &str = "/d/e/.f.swp";

/// Returns a history with a swap file, and the commits before and after the removal of `/d`.
fn remove_directory() -> (MergeTestWorld, usize, usize) {
    let mut w = MergeTestWorld::default();
    let top = w.act(0, &[], 1, &["^/d"]);
    let inner = w.act(0, &[top], 2, &["^/d/e"]);
    let base = w.act(0, &[inner], 3, &["+/d/e/f=f", "+/d/e/.f.swp=1"]);
    let removed = w.act(1, &[base], 4, &["-/d"]);
    (w, base, removed)
}

#[test]
fn a_deleted_directory_goes_with_its_last_temporary_file() {
    let (mut w, base, removed) = remove_directory();
    let mut head = w.act(2, &[base], 5, &["=/d/e/.f.swp=2"]);
    let steps = [
        "=/d/e/.f.swp=3",
        "+/d/4913=",
        "-/d/4913",
        "/d/e/.f.swp>/d/e/.f.swo",
    ];
    for (act, time) in steps.into_iter().zip(6..) {
        head = w.act(2, &[head, removed], time, &[act]);
        assert!(w.disk(&[head]).contains_key("/d/e"), "{act}");
    }
    let closed = w.act(2, &[head], 20, &["-/d/e/.f.swo"]);
    assert!(w.disk(&[closed]).is_empty());
}

#[test]
fn a_write_to_a_deleted_temporary_file_revives_its_directories_only_for_itself() {
    let (mut w, base, removed) = remove_directory();
    let seen = w.tree(&w.state(&[base]))[SWAP].clone();
    let content = (FileKind::File, w.blob("2"));
    let write = intent::write_versions(seen.id(), &seen.versions, content);
    let revived = w.commit(2, &[removed], 5, "write through an open file", &[write]);
    let other = w.act(1, &[removed], 6, &["+/other=x"]);
    assert_eq!(w.disk(&[revived])[SWAP], "2");
    assert_eq!(w.disk(&[revived, other])[SWAP], "2");

    let closed = w.act(2, &[revived], 7, &["-/d/e/.f.swp"]);
    assert!(w.disk(&[closed]).is_empty());
}

#[test]
fn a_document_makes_the_directory_permanent() {
    for act in ["+/d/e/f=saved", "/d/e/.f.swp>/d/e/f"] {
        let (mut w, base, removed) = remove_directory();
        let written = w.act(2, &[base], 5, &["=/d/e/.f.swp=2"]);
        let saved = w.act(2, &[written, removed], 6, &[act]);
        let files = Vec::from_iter(
            w.disk(&[saved])
                .into_keys()
                .skip(2)
                .map(|path| format!("-{path}")),
        );
        let emptied = w.act(
            2,
            &[saved],
            7,
            &Vec::from_iter(files.iter().map(String::as_str)),
        );
        assert_eq!(
            Vec::from_iter(w.disk(&[emptied]).into_keys()),
            ["/d", "/d/e"],
            "{act}"
        );
    }
}

#[test]
fn a_file_that_was_created_while_the_directory_went_brings_it_back() {
    let (mut w, base, removed) = remove_directory();
    let written = w.act(2, &[base], 5, &["=/d/e/.f.swp=2"]);
    let seen = w.state(&[written, removed]);
    let closed = w.act(2, &[written, removed], 6, &["-/d/e/.f.swp"]);
    let create = w.create(&seen, "/d/e/new", Some("new"));
    let created = w.commit(2, &[closed], 7, "create on the earlier view", &create);
    let paths = Vec::from_iter(w.disk(&[created]).into_keys());
    assert_eq!(paths, ["/d", "/d/e", "/d/e/new"]);
}

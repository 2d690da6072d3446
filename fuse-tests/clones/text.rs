//! Line endings and encodings are converted for git while the folder keeps its bytes.

use harness::TestCluster;
use harness::git::git;

use super::{clone, push, read, tip, write};

/// Name, attributes, bytes in the folder, text in git.
const CASES: [(&str, &str, &[u8], &str); 10] = [
    ("text", "text", b"a\r\nb\r\n", "a\nb"),
    ("doubled", "text", b"a\r\r\nb\n", "a\nb"),
    ("auto", "text=auto", b"a\r\nb\n", "a\nb"),
    ("auto-binary", "text=auto", b"\0\r\nb", "\0\r\nb"),
    ("eol", "eol=crlf", b"a\r\nb\r\n", "a\nb"),
    ("binary", "binary eol=lf", b"a\r\nb", "a\r\nb"),
    (
        "wide",
        "working-tree-encoding=UTF-16LE eol=crlf",
        b"\xe9\0\r\0\n\0b\0",
        "é\nb",
    ),
    (
        "bom",
        "working-tree-encoding=UTF-16",
        b"\xfe\xff\0\xe9",
        "é",
    ),
    (
        "latin",
        "working-tree-encoding=ISO-8859-1",
        b"\xe9\x80",
        "é\u{80}",
    ),
    (
        "japanese",
        "working-tree-encoding=SHIFT-JIS",
        b"\x82\xa0",
        "あ",
    ),
];

#[needs::fuse]
#[test]
fn a_fresh_clone_is_unmodified_and_the_folder_keeps_its_bytes() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    for (name, _, bytes, _) in CASES {
        write(&node.at("d"), name, bytes);
    }
    node.wait_committed();
    node.write(
        ".gitattributes",
        CASES
            .map(|case| format!("{} {}\r\n", case.0, case.1))
            .concat(),
    );
    let work = clone(&lab, &node, "work");
    write(&work, "d/new", "new\n");
    assert_eq!(push(&work), tip(&node));
    for (name, _, bytes, in_git) in CASES {
        assert_eq!(
            git(&work, &["show", &format!("HEAD:d/{name}")]),
            in_git,
            "{name}"
        );
        assert_eq!(read(&node.at("d"), name), bytes, "{name}");
    }

    write(&work, "d/text", "a\nb\nc\n");
    write(&work, "d/wide", b"x\0\r\0\n\0");
    assert_eq!(push(&work), tip(&node));
    node.wait_for("d/text", "a\r\nb\r\nc\r\n");
    node.wait_for("d/wide", "x\0\r\0\n\0");

    // The restored bytes are in no tree once they are merged, and must still be replicated.
    node.write("d/text", "A\r\nb\r\nc\r\n");
    node.wait_committed();
    write(&work, "d/text", "a\nb\nC\n");
    push(&work);
    node.wait_for("d/text", "A\r\nb\r\nC\r\n");
    let joined = lab.node("b").join(&node.invite(1)).start();
    joined.wait_for("d/text", "A\r\nb\r\nC\r\n");
    write(&work, "restored", "a\r\nb\r\nC\r\n");
    let blob = git(&work, &["hash-object", "restored"]);
    assert_eq!(tip(&joined), tip(&node));
    git(&joined.repo("cell"), &["cat-file", "-e", &blob]);
}

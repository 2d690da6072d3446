//! Large files arrive through git-lfs without any setup in the folder.

use harness::TestCluster;
use harness::git::{commit_all, git};
use sha2::Digest;

use super::{agree, clone, clone_with_messages, http, pull, push, read, tip, write};

/// Lowers the threshold so that the tests need little data. It has no final line break.
const ATTRIBUTES: &str = "* large=1K";

fn content(seed: &str) -> String {
    seed.repeat(2000)
}

fn object_path(content: &str) -> String {
    format!(
        "info/lfs/objects/{}",
        data_encoding::HEXLOWER.encode(&sha2::Sha256::digest(content))
    )
}

#[needs::fuse]
#[test]
fn generated_attributes_reach_clones_but_not_the_folder() {
    let lab = TestCluster::new();
    let node = lab.first("a");
    node.write("early.bin", "written before the attribute\n");
    node.write(".gitattributes", ATTRIBUTES);
    assert!(
        !clone_with_messages(&lab, &node, "small")
            .1
            .contains("git-lfs")
    );
    let names = [
        "photo.jpg",
        "d/a b.jpg",
        "d/[x]*?.jpg",
        "d/#é \"q\"\\\t.jpg",
    ];
    for name in names {
        write(node.dir(), name, content(name));
    }
    let fake = format!(
        "version https://git-lfs.github.com/spec/v1\noid sha256:{}\nsize 5\n",
        "a".repeat(64)
    );
    node.write("d/looks-like-a-pointer", &fake);
    let (work, messages) = clone_with_messages(&lab, &node, "work");
    assert!(messages.contains("git-lfs pointers"), "{messages}");
    for name in names {
        assert!(read(&work, name) == content(name).as_bytes(), "{name}");
    }
    assert_eq!(read(&work, "d/looks-like-a-pointer"), fake.as_bytes());

    write(&work, "photo.jpg", content("retouched"));
    git(&work, &["lfs", "track", "*.iso"]);
    assert_eq!(push(&work), tip(&node));
    node.wait_for("photo.jpg", &content("retouched"));
    node.wait_for(
        ".gitattributes",
        "* large=1K\n*.iso filter=lfs diff=lfs merge=lfs -text\n",
    );
    assert!(!node.at("d/.gitattributes").exists());

    git(&work, &["mv", "d/a b.jpg", "moved.jpg"]);
    git(&work, &["commit", "-qm", "move"]);
    git(&work, &["push", "-q"]);
    node.write(".gitattributes", "*.bin filter=lfs\n");
    let fresh = clone(&lab, &node, "fresh");
    assert!(read(&fresh, "moved.jpg") == content("d/a b.jpg").as_bytes());
    assert!(read(&fresh, "photo.jpg") == content("retouched").as_bytes());
}

#[slow]
#[needs::fuse]
#[test]
fn every_node_serves_old_versions_and_side_branches_but_no_ignored_file() {
    let lab = TestCluster::new();
    let nodes = lab.cell(2);
    nodes[0].write(".gitattributes", "*.bin filter=lfs -text\n");
    nodes[0].write(".gitignore", "secret.bin\n");
    let work = clone(&lab, &nodes[0], "work");
    nodes[0].write("secret.bin", content("secret"));
    pull(&nodes[0], &work);
    for version in ["old", "new", "side"] {
        write(&work, "a.bin", content(version));
        commit_all(&work, version);
    }
    git(
        &work,
        &["push", "-q", "origin", "HEAD~:main", "HEAD:refs/heads/side"],
    );
    agree(&nodes);
    let other = clone(&lab, &nodes[1], "other");
    for (commit, version) in [("main~", "old"), ("side", "side")] {
        git(&other, &["checkout", "-q", commit]);
        assert!(
            read(&other, "a.bin") == content(version).as_bytes(),
            "{version}"
        );
    }
    for node in &nodes {
        let status = |seed, method, headers| {
            http(node, method, &object_path(&content(seed)), headers, "")[9..12].to_owned()
        };
        assert_eq!(status("secret", "GET", ""), "404");
        assert_eq!(status("old", "HEAD", "Range: bytes=0-1\r\n"), "200");
        assert_eq!(status("old", "GET", "If-None-Match: \"other\"\r\n"), "200");
        assert_eq!(status("old", "GET", "If-Match: \"other\"\r\n"), "412");
        let current = format!(
            "If-None-Match: \"x\", W/\"{}\"\r\n",
            &object_path(&content("old"))[17..]
        );
        assert_eq!(status("old", "GET", &current), "304");
    }
}

//! Compares the parsers of pointers with the real git-lfs.

use std::io::Write;
use std::process::{Command, Stdio};

use cellfs_base::id::Oid;
use cellfs_storage::chunk::manifest::ManifestHead;
use cellfs_storage::chunk::pointer::{normalize_pointer, parse_pointer, pointer};

const OID: &str = "4d7a214614ab2935c943f9e0ff69d22eadbb8f32b1258daaa5e2ca24d17e2393";

fn pointer_of_length(len: u64) -> Vec<u8> {
    pointer(&ManifestHead {
        len,
        sha256: OID.parse().unwrap(),
        top: Oid::from([0; 20]),
        level: 1,
    })
}

/// Validates `text` with the real git-lfs. `mode` is `--strict` or `--no-strict`.
fn git_lfs_accepts(text: &[u8], mode: &str) -> bool {
    let mut git = Command::new("git")
        .args(["lfs", "pointer", "--check", mode, "--stdin"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    git.stdin.take().unwrap().write_all(text).unwrap();
    git.wait().unwrap().success()
}

#[needs::programs("git-lfs")]
#[test]
fn git_lfs_agrees_on_loose_pointers() {
    let good = String::from_utf8(pointer_of_length(12345)).unwrap();
    let mut accepted = 0;
    for text in [
        good.clone(),
        good.replace('\n', "\r\n"),
        good.replace('\n', "\n\n"),
        good.replace('\n', "\r"),
        good.replace('\n', " \n"),
        good.trim_end().to_owned(),
        format!(" \n{good}\t\n"),
        format!("\u{feff}{good}"),
        format!("{good}x 1\n"),
        format!("{good}{good}"),
        good.replace("size ", "size 0"),
        good.replace("size ", "size +"),
        good.replace("size ", "size -"),
        good.replace("size ", "size  "),
        good.replace("git-lfs.", "hawser."),
        good.replace("v1", "v2"),
        good.replace(OID, &OID.to_uppercase()),
    ] {
        let is_pointer = git_lfs_accepts(text.as_bytes(), "--no-strict");
        let expected = is_pointer.then(|| pointer_of_length(12345));
        assert_eq!(normalize_pointer(text.as_bytes()), expected, "{text:?}");
        accepted += usize::from(is_pointer);
    }
    assert_eq!(accepted, 8);
}

#[needs::programs("git-lfs")]
#[test]
fn git_lfs_agrees_on_pointer_validity() {
    for len in [1, 12345, 1 << 40] {
        assert!(
            git_lfs_accepts(&pointer_of_length(len), "--strict"),
            "{len}"
        );
    }
    let good = String::from_utf8(pointer_of_length(12345)).unwrap();
    for bad in [
        good.replace("size ", "size 0"),
        good.replace('\n', "\r\n"),
        good.trim_end().to_owned(),
        good.replace("size", "length"),
        format!("{good}\n"),
    ] {
        assert!(!git_lfs_accepts(bad.as_bytes(), "--strict"), "{bad:?}");
        assert_eq!(parse_pointer(bad.as_bytes()), None, "{bad:?}");
    }
}

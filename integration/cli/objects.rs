//! `add`, `get` and `import` over the control socket, with a fake node.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use super::CliFixture;

/// The CID of `abc`.
const ABC: &str = "bafkreif2pall7dybz7vecqka3zo24irdwabwdi4wc55jznaq75q7eaavvu";

fn home() -> CliFixture {
    let home = CliFixture::new();
    home.ok(&["mount", &home.mnt()]);
    home
}

#[test]
fn add_and_get_stream_content() {
    let home = home();
    let dir = home.dir.path().join("files");
    fs::create_dir(&dir).expect("made");
    let path = |name: &str| dir.join(name).display().to_string();
    fs::write(path("abc"), "abc").expect("written");
    assert_eq!(home.ok(&["object", "add", &path("abc")]).trim(), ABC);
    let mut child = home
        .command(&["object", "add", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("it starts");
    child
        .stdin
        .take()
        .expect("piped")
        .write_all(b"abc")
        .expect("sent");
    let out = child.wait_with_output().expect("a child");
    assert!(String::from_utf8(out.stdout).expect("text").contains(ABC));

    home.ok(&["object", "get", ABC, &path("got")]);
    assert_eq!(fs::read(path("got")).expect("there"), b"abc");
    assert_eq!(home.ok(&["object", "get", ABC, "-"]), "abc");
    let told = home.json(&["object", "stat", ABC, "--json"]);
    assert_eq!((&told["length"], &told["v"]), (&300.into(), &1.into()));
    let told = home.ok(&["object", "stat", ABC]);
    assert!(
        told.contains("3, 1 of them here") && told.contains("100 B of 300 B"),
        "{told}"
    );
}

#[test]
fn corrupt_or_truncated_get_leaves_no_file() {
    let home = home();
    let out = home.dir.path().join("out").display().to_string();
    // The fake node returns `abc` for every file id.
    let other = home.run(&["object", "get", &"00".repeat(32), &out]);
    assert!(
        other.code == 1 && other.err.contains("damaged"),
        "{}",
        other.err
    );
    let stops = home.run(&["object", "get", &"00".repeat(20), &out]);
    assert!(
        stops.code == 1 && stops.err.contains("the rest is gone"),
        "{}",
        stops.err
    );
    assert!(stops.err.contains("ask again"), "{}", stops.err);
    assert_eq!(home.run(&["object", "get", &"00".repeat(32), "-"]).code, 1);
    let left = fs::read_dir(home.dir.path()).expect("there").flatten();
    let left: Vec<_> = left.map(|e| e.file_name()).collect();
    assert!(left.iter().all(|n| n == "mnt" || n == "state"), "{left:?}");
    let bad = home.dir.path().join("bad");
    fs::write(&bad, vec![b'b'; 40 << 20]).expect("written");
    let file = fs::File::options().write(true).open(&bad).expect("there");
    std::os::unix::fs::FileExt::write_all_at(&file, b"bad", 0).expect("written");
    let full = home.run(&["object", "add", &bad.display().to_string()]);
    assert!(
        full.code == 1 && full.err.contains("is full"),
        "{}",
        full.err
    );
}

#[test]
fn import_lists_failures_and_retries_on_the_next_run() {
    let home = home();
    let dir = home.dir.path().join("tree");
    fs::create_dir_all(dir.join("sub")).expect("made");
    for (name, text) in [("one", "1"), ("sub/bad", "bad"), ("sub/two", "2")] {
        fs::write(dir.join(name), text).expect("written");
    }
    let text = dir.display().to_string();
    let record = home.dir.path().join("record").display().to_string();
    let args = [
        "object", "import", &text, "--record", &record, "--retry", "1",
    ];
    let output = home.run(&args);
    assert_eq!(
        (output.code, output.out.lines().count()),
        (1, 2),
        "{}",
        output.err
    );
    let listed = format!("failed: {text}/sub/bad: the disk of the node is full");
    assert!(output.err.contains(&listed), "{}", output.err);
    assert!(
        output
            .err
            .contains("2 added, 0 known from the record, 1 failed"),
        "{}",
        output.err
    );
    fs::write(dir.join("sub/bad"), "good").expect("written");
    let output = home.run(&args);
    assert_eq!(
        (output.code, output.out.lines().count()),
        (0, 1),
        "{}",
        output.err
    );
    assert!(
        output
            .err
            .contains("1 added, 2 known from the record, 0 failed"),
        "{}",
        output.err
    );
    assert_eq!(
        home.run(&["object", "import", &text, "--parallel", "0"])
            .code,
        2
    );
}

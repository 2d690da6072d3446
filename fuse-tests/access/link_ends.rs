//! A link ends with its target, and outlasts a save.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;

use harness::{RunningNode, SOON, TestCluster, run, wait_converged, wait_until};
use serde_json::Value;

use super::links::{curl, share, through};
use super::{create_token, request};

/// Scripts that put `new` into the file `d/f`. `py` runs its argument in one process.
const SAVES: [&str; 12] = [
    "echo new >d/f",
    "sed -i s/old/new/ d/f",
    "echo new >d/f.tmp; rm d/f; mv d/f.tmp d/f",
    "echo new >d/f.tmp; mv d/f d/f~; mv d/f.tmp d/f; rm d/f~",
    "echo new >source; rsync -I source d/f",
    "ln d/f other; sed -i s/old/new/ d/f",
    "py 'os.remove(f); write(f)'",
    "py 'os.rename(f, f + \"~\"); write(f); os.remove(f + \"~\")'",
    "py 'for _ in range(5): os.remove(f); write(f)'",
    "py 'os.rename(f, f + \"~\"); os.rename(f + \"~\", f); write(f)'",
    "head -c 99 /dev/zero >d/f; commit; py 'os.remove(f); write(f)'",
    "py 'os.remove(f); write(f)'; commit; sed -i s/old/new/ d/f; chmod 600 d/f",
];
const ENDS: [&str; 12] = [
    "rm d/f; echo new >d/f",
    "rm d/f; commit; echo new >d/f",
    "rm d/f; echo new >d/f; py 'os.remove(f); write(f)'",
    "py 'os.remove(f); write(f)'; rm d/f; echo new >d/f",
    "py 'os.remove(f); time.sleep(3); write(f)'",
    "rm d/f; echo new >d/f.tmp; mv d/f.tmp d/f",
    "mv d/f d/f.bak; echo new >d/f",
    "py 'os.rename(f, f + \".1\"); write(f)'",
    "mv d/f d/g; echo new >d/g; mv d/g d/f",
    "mv d e; echo new >e/f; commit; mv e d",
    "mkdir -p .Trash-0/files; mv d/f .Trash-0/files; mv .Trash-0/files/f d; echo new >d/f",
    "rm d/f; commit; cellfs restore d/f; echo new >d/f",
];
const FUNCTIONS: &str = r#"
set -e
cellfs() { "$PROGRAM" "$@" --state "$STATE"; }
commit() { cellfs sync --level 1; }
py() { python3 -c "import os, pathlib, time; f = 'd/f'; write = lambda path: pathlib.Path(path).write_text('new\n')
$1"; }
"#;

fn run_in(node: &RunningNode, dir: &str, script: &str) {
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("{FUNCTIONS}{script}; commit")]);
    shell
        .env("PROGRAM", harness::program())
        .env("STATE", node.state());
    run(shell.current_dir(node.at(dir)));
}

fn state_of(node: &RunningNode, name: &str) -> String {
    let list: Value = serde_json::from_str(&node.cli(&["token", "list", "--json"])).expect("JSON");
    let mut tokens = list["tokens"].as_array().expect("a list").iter();
    let token = tokens.find(|token| token["name"] == name).expect("a token");
    token["state"].as_str().expect("a word").to_owned()
}

/// Starts an administrator and a writer, who cannot change a token.
fn start_with_writer(lab: &TestCluster) -> [RunningNode; 2] {
    let first = lab.first("n1");
    let ticket = first.cli(&["invite", "--role", "writer"]);
    [first, lab.node("n2").join(&ticket).start()]
}

#[needs::fuse]
#[needs::programs("rsync")]
#[test]
fn a_save_on_another_node_keeps_a_link_and_any_other_removal_ends_it() {
    let lab = TestCluster::new();
    let [a, b] = start_with_writer(&lab);
    let scripts = Vec::from_iter(SAVES.iter().chain(&ENDS).enumerate());
    let mut links = Vec::new();
    for (number, _) in &scripts {
        let path = format!("{number}/d/f");
        fs::create_dir_all(a.at(format!("{number}/d"))).expect("created");
        a.write(&path, "old\n");
        links.push(share(&a, &path, &["--name", &format!("l{number}")]));
    }
    let token = create_token(&a, &format!("plain --path {}/d/f", SAVES.len()));
    wait_converged(&[&a, &b], "cell", SOON);
    for (number, script) in &scripts {
        run_in(&b, &number.to_string(), script);
    }
    wait_converged(&[&a, &b], "cell", SOON);

    for ((number, script), link) in scripts.into_iter().zip(links) {
        let is_save = number < SAVES.len();
        assert_eq!(a.read(&format!("{number}/d/f")), "new\n", "{script}");
        for node in [&a, &b] {
            let (status, body) = curl(&through(node, &link), &[]);
            let expected = if is_save { &[200][..] } else { &[403, 404] };
            assert!(expected.contains(&status), "{script}: {status} {body}");
            assert_eq!(body == "new\n", is_save, "{script}");
        }
        let state = if is_save { "valid" } else { "ended" };
        assert_eq!(state_of(&a, &format!("l{number}")), state, "{script}");
    }
    let target = format!("/v1/files/cell/{}/d/f", SAVES.len());
    assert_eq!(request(&a, &token, &target, &[]), (200, "new\n".into()));
    assert_eq!(
        run(Command::new("python3")
            .args(["-c", "import os; print(os.listxattr('6/d/f'))"])
            .current_dir(a.dir()))
        .trim(),
        "[]"
    );
}

#[needs::fuse]
#[test]
fn an_ended_link_stays_ended_whatever_another_node_did_meanwhile() {
    let lab = TestCluster::new();
    let [a, b] = start_with_writer(&lab);
    // The script of the node that ends the link, and that of the other one.
    let cases = [
        ("rm d/f", "echo new >d/f"),
        ("rm d/f; echo private >d/f", "py 'os.remove(f); write(f)'"),
        ("rm d/f", "py 'os.remove(f); write(f)'"),
        ("rm -r d", "echo new >d/g"),
    ];
    let mut links = Vec::new();
    for (number, target) in ["d/f", "d/f", "d/f", "d"].into_iter().enumerate() {
        fs::create_dir_all(a.at(format!("{number}/d"))).expect("created");
        a.write(&format!("{number}/d/f"), "old\n");
        links.push(share(&a, &format!("{number}/{target}"), &[]));
    }
    wait_converged(&[&a, &b], "cell", SOON);
    b.cli(&["node", "pause"]);
    for (number, (ending, other)) in cases.into_iter().enumerate() {
        run_in(&b, &number.to_string(), ending);
        run_in(&a, &number.to_string(), other);
    }
    // The save of the third case leaves no trace of the deletion, so only the stored end holds.
    let is_stored = || curl(&through(&b, &links[2]), &[]).0 == 403;
    wait_until(SOON, is_stored, || b.log());
    b.cli(&["node", "resume"]);
    wait_converged(&[&a, &b], "cell", SOON);
    wait_until(SOON, || curl(&links[2], &[]).0 == 403, || a.log());
    for (link, case) in links.iter().zip(cases) {
        assert!([403, 404].contains(&curl(link, &[]).0), "{case:?}");
    }

    // A file that has outlived its deletion can be shared anew.
    let again = share(&a, "0/d/f", &[]);
    run_in(&a, "0", "echo newer >d/f");
    assert_eq!(curl(&again, &[]), (200, "newer\n".into()));
}

#[needs::fuse]
#[test]
fn a_push_or_an_upload_keeps_a_link_unless_it_deletes_the_file() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let names = [
        "pushed",
        "uploaded",
        "renamed-over",
        "backed-up",
        "deleted-by-backup",
        "push-deleted",
        "briefly-deleted",
        "deleted-by-move",
        "deleted",
    ];
    let links = names.map(|name| {
        node.write(name, format!("old {name}"));
        share(&node, name, &[])
    });
    let token = create_token(&node, "writer --rights write");
    let send = |method: &str, name: &str, options: &[&str]| {
        let options = [&["-X", method], options].concat();
        let (status, body) = request(&node, &token, &format!("/v1/files/cell/{name}"), &options);
        assert!((200..300).contains(&status), "{method} {name}: {body}");
    };
    let url = node.cli(&["volume", "url", "--write"]);
    let clone = lab.path("clone");
    let script = format!(
        "git clone -q {url} {clone:?}; cd {clone:?}; git config user.name Ann; git config user.email ann@example.invalid
         printf new >pushed; git rm -q push-deleted; git commit -qam one; git push -q
         git mv deleted-by-move moved; printf new >deleted-by-move; git add .; git commit -qm moved
         git rm -q briefly-deleted; git commit -qm gone
         printf new >briefly-deleted; printf new >push-deleted; git add .; git commit -qm two; git push -q"
    );
    run_in(&node, "", &script);
    send("DELETE", "deleted", &[]);
    for name in ["uploaded", "deleted", "renamed-over.part"] {
        send("PUT", name, &["--data-binary", "new"]);
    }
    send("POST", "renamed-over.part?rename-to=renamed-over", &[]);

    // Only the client that has made a backup can complete the save.
    let other = create_token(&node, "other --rights write");
    for name in ["backed-up", "deleted-by-backup"] {
        send("POST", &format!("{name}?rename-to={name}.old"), &[]);
    }
    send("PUT", "backed-up", &["--data-binary", "new"]);
    let put = ["-X", "PUT", "--data-binary", "new"];
    assert_eq!(
        request(&node, &other, "/v1/files/cell/deleted-by-backup", &put).0,
        201
    );

    for (name, link) in names.iter().zip(links) {
        assert_eq!(node.read(name), "new");
        assert_eq!(
            curl(&link, &[]).1 == "new",
            !name.contains("deleted"),
            "{name}"
        );
    }
}

#[needs::fuse]
#[test]
fn info_names_the_links_that_show_a_path() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    fs::create_dir_all(node.at("out/inbox")).expect("created");
    node.write("out/.gitignore", ".env\n");
    for name in ["out/offer", "out/.env", "gone"] {
        node.write(name, "text");
    }
    share(&node, "out", &["--name", "all"]);
    share(&node, "out/offer", &["--name", "one"]);
    share(&node, "gone", &["--name", "over"]);
    run_in(&node, "", "rm gone; echo later >gone");

    let info = |path| node.cli(&["info", path, "--volume", "cell"]);
    let offer = info("out/offer");
    assert!(
        offer.contains("Shared by the link all to /out.\nShared by the link one.\n"),
        "{offer}"
    );
    assert!(info("out").contains("Shared by the link one to /out/offer."));
    for path in ["out/.env", "gone"] {
        assert!(!info(path).contains("Shared"), "{path}");
    }
}

#[needs::fuse]
#[test]
fn an_upload_that_is_under_way_reaches_no_later_directory() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    fs::create_dir(node.at("in")).expect("created");
    let link = share(&node, "in", &["--upload", "1M"]);
    let (_, route) = link.split_at(link.find("/-/").expect("a route"));
    let mut guest = TcpStream::connect(node.status().listen).expect("connected");
    let head = "Host: localhost\r\nTransfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n";
    write!(guest, "PUT {route}cv HTTP/1.1\r\n{head}").expect("sent");
    let mut answers = BufReader::new(guest.try_clone().expect("cloned")).lines();
    let mut read_status =
        || answers.find_map(|line| line.ok().filter(|line| line.starts_with("HTTP")));
    assert_eq!(read_status().as_deref(), Some("HTTP/1.1 100 Continue"));

    run_in(&node, "", "mv in collected; mkdir in");
    write!(guest, "2\r\ncv\r\n0\r\n\r\n").expect("sent");
    assert!(read_status().is_some_and(|status| status.starts_with("HTTP/1.1 40")));
    assert!(!node.at("in/cv").exists());
}

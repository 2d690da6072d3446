//! Large files travel through mirrors: to Gitea, to another cell, over ssh, and not over `git://`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use harness::git::{git, rev};
use harness::mirrors::{add_mirror, serve_git, server_repository, wait_for_mirror};
use harness::observers::BackgroundProcess;
use harness::{RunningNode, SOON, TestCluster, free_port, run, tool, wait_until};
use serde_json::json;
use testkit::noise;

/// Just above the threshold for large files.
const LARGE: usize = (4 << 20) + 1;

fn commit(node: &RunningNode, path: &str, bytes: &[u8]) {
    node.write(path, bytes);
    node.wait_committed();
}

fn wait_for_bytes(node: &RunningNode, path: &str, bytes: &[u8]) {
    let is_equal = || fs::read(node.at(path)).is_ok_and(|read| read == bytes);
    wait_until(SOON, is_equal, || {
        path.to_owned() + &node.cli(&["mirror", "list"])
    });
}

/// Starts Gitea with the user `anna:a-password`.
fn start_gitea(lab: &TestCluster, port: u16) -> BackgroundProcess {
    let dir = lab.dir("gitea");
    let user = run(Command::new("id").arg("-un"));
    let settings = format!(
        "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\nRUN_USER = {user}\n\
         [server]\nHTTP_ADDR = 127.0.0.1\nHTTP_PORT = {port}\n\
         ROOT_URL = http://127.0.0.1:{port}/\n\
         DISABLE_SSH = true\nOFFLINE_MODE = true\nLFS_START_SERVER = true\n\
         [database]\nDB_TYPE = sqlite3\n\
         [security]\nINSTALL_LOCK = true\nPASSWORD_HASH_ALGO = pbkdf2_v1\n\
         [webhook]\nALLOWED_HOST_LIST = loopback\n\
         [cron.update_checker]\nENABLED = false\n"
    );
    fs::write(dir.join("app.ini"), settings).expect("written");
    let gitea = |words: &str| {
        let mut command = Command::new(tool("gitea"));
        command
            .env("HOME", &dir)
            // Gitea rewrites its git configuration, and as root it would replace /dev/null with a file.
            .env("GIT_CONFIG_GLOBAL", dir.join("gitconfig"))
            .env("GITEA_WORK_DIR", &dir)
            .arg("--config")
            .arg(dir.join("app.ini"))
            .args(words.split(' '));
        command
    };
    run(&mut gitea("migrate"));
    run(&mut gitea(
        "admin user create --username anna --password a-password --email anna@example.invalid",
    ));
    let server = BackgroundProcess::spawn(&mut gitea("web"), lab.path("gitea.log"));
    server.wait_for_output("Starting new Web server");
    server
}

#[needs::programs("gitea")]
#[needs::fuse]
#[test]
fn large_files_go_from_a_folder_through_gitea_into_another_cell() {
    let lab = TestCluster::new();
    let port = free_port();
    let _gitea = start_gitea(&lab, port);
    let base = format!("http://anna:a-password@127.0.0.1:{port}");
    let post = |path: &str, body: serde_json::Value| {
        run(Command::new("curl")
            .args([
                "-sSf",
                "--noproxy",
                "*",
                "--retry",
                "5",
                "--retry-connrefused",
            ])
            .args([
                "-H",
                "Content-Type: application/json",
                "-d",
                &body.to_string(),
            ])
            .arg(format!("{base}/api/v1/{path}")))
    };
    post("user/repos", json!({"name": "a", "private": true}));
    let url = format!("{base}/anna/a");

    let source = lab.first("source");
    let copy = lab.first("copy");
    let old = noise(1, LARGE);
    let new = noise(2, 2 * LARGE);
    let small = noise(3, 1000);
    commit(
        &source,
        ".gitattributes",
        b"*.psd filter=lfs diff=lfs merge=lfs -text\n",
    );
    commit(&source, "film.bin", &old);
    commit(&source, "film.bin", &new);
    commit(&source, "a sketch.psd", &small);
    add_mirror(&source, &[&url, "--push", "--interval=1s"]);
    assert_eq!(wait_for_mirror(&source, "ok", "").message, None);

    let secret = add_mirror(&copy, &[&url, "--pull"]);
    wait_for_bytes(&copy, "film.bin", &new);
    wait_for_bytes(&copy, "a sketch.psd", &small);
    assert_eq!(wait_for_mirror(&copy, "ok", "").message, None);

    // git-lfs fails if any version is missing, on the server or in the second cell.
    for (name, url) in [("from-gitea", &url), ("from-copy", &copy.url("cell"))] {
        git(&lab.path(""), &["clone", "-q", "--bare", url, name]);
        git(&lab.path(name), &["lfs", "fetch", "--all"]);
    }

    // The next poll is minutes away, so only Gitea's webhook can bring this file.
    let cell_url = copy.url("cell");
    let host = cell_url.split(['@', '/']).nth(3).expect("a host");
    let hook = format!("http://{host}/v1/hooks/cell");
    let config = json!({"url": hook, "content_type": "form", "secret": secret});
    post(
        "repos/anna/a/hooks",
        json!({"type": "gitea", "active": true, "events": ["push"], "config": config}),
    );
    commit(&source, "again.bin", &old);
    wait_for_bytes(&copy, "again.bin", &old);
}

#[needs::fuse]
#[test]
fn pointers_without_content_are_reported_and_filled_later() {
    let lab = TestCluster::new();
    let [source, server, copy] = ["source", "server", "copy"].map(|name| lab.first(name));
    let url = server.url("cell");
    let bytes = noise(1, LARGE);
    commit(&source, "film.bin", &bytes);
    git(
        &lab.path(""),
        &["clone", "-q", "--bare", &source.url("cell"), "bare"],
    );
    git(
        &lab.path("bare"),
        &["push", "-q", "--no-verify", &url, "main"],
    );

    add_mirror(&copy, &[&url, "--pull"]);
    wait_for_mirror(
        &copy,
        "incomplete",
        "large files are missing in the folder (1 ",
    );
    assert!(copy.read("film.bin").starts_with("version https://git-lfs"));

    // The server has every commit already.
    add_mirror(&source, &[&url, "--push", "--interval=1s"]);
    assert_eq!(wait_for_mirror(&source, "ok", "").message, None);
    add_mirror(&copy, &[&url, "--pull"]);
    wait_for_bytes(&copy, "film.bin", &bytes);
    assert_eq!(wait_for_mirror(&copy, "ok", "").message, None);
}

#[needs::fuse]
#[test]
fn a_server_without_git_lfs_gets_the_commits() {
    let lab = TestCluster::new();
    let port = free_port();
    let node = lab.first("n1");
    let server = server_repository(&lab, "main");
    let _daemon = serve_git(&lab, &mut Command::new("env"), "127.0.0.1", port);
    commit(&node, "film.bin", &noise(1, LARGE));
    add_mirror(
        &node,
        &[
            &format!("git://127.0.0.1:{port}/a.git"),
            "--push",
            "--interval=1s",
        ],
    );
    wait_for_mirror(
        &node,
        "incomplete",
        "large files are missing on the server (1 ",
    );
    assert!(rev(&server, "main:film.bin").is_some());
}

#[needs::fuse]
#[test]
fn ssh_names_the_server_of_the_content() {
    let lab = TestCluster::new();
    let store = lab.first("store");
    let repository = server_repository(&lab, "main");
    let url = store.url("cell");
    let (credentials, rest) = url.split_once('@').expect("credentials");
    let token = credentials.rsplit(':').next().expect("a token");
    let header = json!({"Authorization": format!("Bearer {token}")});
    let link = json!({"href": format!("http://{rest}/info/lfs"), "header": header});
    // This ssh runs the remote command on this machine.
    let programs = lab.dir("bin");
    for (name, script) in [
        (
            "ssh",
            r#"for last; do :; done; exec sh -c "$last""#.to_owned(),
        ),
        (
            "git-lfs-authenticate",
            format!("test -d \"$1\" && echo '{link}'"),
        ),
    ] {
        fs::write(programs.join(name), format!("#!/bin/sh\n{script}\n")).expect("written");
        let mode = fs::Permissions::from_mode(0o755);
        fs::set_permissions(programs.join(name), mode).expect("executable");
    }
    fs::rename(repository, lab.path("my bücher.git")).expect("renamed");
    let url = format!(
        "ssh://me@corp@[::1]:2222{}",
        lab.path("my%20bücher.git").display()
    );
    let path = std::env::var("PATH").expect("a PATH");
    let path = format!("PATH={}:{path}", programs.display());
    let [source, copy] =
        ["source", "copy"].map(|name| lab.node(name).under(["env", &path]).start());

    let bytes = noise(1, LARGE);
    commit(&source, "film.bin", &bytes);
    add_mirror(&source, &[&url, "--push", "--interval=1s"]);
    assert_eq!(wait_for_mirror(&source, "ok", "").message, None);
    add_mirror(&copy, &[&url, "--pull"]);
    wait_for_bytes(&copy, "film.bin", &bytes);
}

/// Starts `lfs_server.py` with an empty repository, and returns the URL.
fn start_peculiar_server(lab: &TestCluster) -> (BackgroundProcess, String) {
    let top = lab.dir("peculiar");
    let _stores = ["peculiar/store", "peculiar/forbidden"].map(|name| lab.dir(name));
    git(&top, &["init", "-q", "--bare", "-b", "main", "a.git"]);
    let port = free_port().to_string();
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/fuse-tests/mirrors/lfs_server.py"
    );
    let mut python = Command::new("python3");
    python.arg(script).arg(top).arg(&port);
    let server = BackgroundProcess::spawn(&mut python, lab.path("peculiar.log"));
    server.wait_for_output("ready");
    (
        server,
        format!("http://anna:a-password@127.0.0.1:{port}/a.git"),
    )
}

#[needs::fuse]
#[test]
fn redirects_small_batches_and_one_forbidden_file_stop_nothing_else() {
    let lab = TestCluster::new();
    let (_server, url) = start_peculiar_server(&lab);
    let [source, copy] = ["source", "copy"].map(|name| lab.first(name));
    commit(&source, ".gitattributes", b"*.psd filter=lfs -text\n");
    commit(&source, "0.psd", &noise(9, 1000));
    let old = run(Command::new("sha256sum").arg(source.at("0.psd")));
    fs::write(lab.path("peculiar/forbidden").join(&old[..64]), "").expect("written");
    for number in 0..5 {
        commit(&source, &format!("{number}.psd"), &noise(number, 1000));
    }
    add_mirror(&source, &[&url, "--push"]);
    let state = wait_for_mirror(&source, "incomplete", "403 Forbidden not for you");
    assert!(state.message.is_some_and(|text| text.contains("(1 with")));

    // git-lfs reads this pointer too.
    let work = lab.path("work");
    git(&lab.path(""), &["clone", "-q", "peculiar/a.git", "work"]);
    let pointer = git(&work, &["show", "HEAD:4.psd"]);
    fs::write(work.join("loose.psd"), pointer.replace('\n', "\r\n")).expect("written");
    harness::git::commit_all(&work, "Add a pointer with CRLF");
    git(&work, &["push", "-q"]);

    let cut = lab.path("peculiar/cut");
    fs::write(&cut, "").expect("written");
    add_mirror(&copy, &[&url, "--pull"]);
    wait_for_mirror(&copy, "failing", "ended early");
    assert!(!copy.at("4.psd").exists());
    fs::remove_file(cut).expect("removed");
    for number in 0..5 {
        wait_for_bytes(&copy, &format!("{number}.psd"), &noise(number, 1000));
    }
    wait_for_bytes(&copy, "loose.psd", &noise(4, 1000));
    assert_eq!(wait_for_mirror(&copy, "ok", "").message, None);
}

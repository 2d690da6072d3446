//! A cell that is brought back from a dated backup names the former rules, and takes no later removal of the former cell.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::{
    RunningNode, SOON, TestCluster, TestNodeBuilder, free_port, run, wait_converged, wait_until,
};
use testkit::fresh_noise;

const MISSING: &str = "not restored from the backup";

fn invite(node: &RunningNode, role: &str) -> String {
    node.cli(&["invite", "--role", role]).trim().to_owned()
}

fn start_vault(setup: TestNodeBuilder, ticket: &str) -> RunningNode {
    setup
        .serve()
        .args(["--bring-files"])
        .join(ticket)
        .args(["--backups", "30d"])
        .start()
}

fn list_backups(vault: &RunningNode, flags: &[&str]) -> Vec<PathBuf> {
    let report = vault.cli(&[&["node", "backups", "--json"], flags].concat());
    let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
    let backups = report["backups"].as_array().expect("a list").iter();
    backups
        .map(|backup| PathBuf::from(backup["path"].as_str().expect("a path")))
        .collect()
}

/// Makes a backup, and prepares a node on its copy.
fn copy_new_backup(lab: &TestCluster, vault: &RunningNode, name: &str) -> TestNodeBuilder {
    let backup = list_backups(vault, &["--now"]).pop().expect("a backup");
    let setup = lab.node(name);
    run(Command::new("cp").arg("-RLT").arg(backup).arg(&setup.state));
    setup
}

fn sync(node: &RunningNode) {
    node.cli(&[
        "sync",
        "--level",
        "all",
        "--volume",
        "cell",
        "--timeout",
        "90s",
    ]);
}

fn run_line(node: &RunningNode, line: &str) -> String {
    node.cli(&Vec::from_iter(
        line.split(' ').map(|word| word.trim_matches('\'')),
    ))
}

fn list_missing_rules(node: &RunningNode) -> Vec<String> {
    let mut warnings = node.status().warnings;
    warnings.retain(|warning| warning.starts_with(MISSING));
    warnings
}

fn leave(node: RunningNode) {
    node.cli(&["node", "leave", "--force"]);
    assert!(node.terminate());
}

fn has_text(dir: &Path, text: &str) -> bool {
    let search = Command::new("grep").args(["-rqaF", text]).arg(dir).status();
    search.expect("grep runs").success()
}

#[needs::fuse]
#[test]
fn a_rescued_cell_names_each_former_rule_with_a_command_that_works() {
    let lab = TestCluster::new();
    let first = lab.first("first");
    let vault = start_vault(lab.node("vault"), &invite(&first, "admin"));
    fs::create_dir(first.at("ledger")).expect("made");
    first.write("ledger/book", "book");
    sync(&first);
    let server = format!("127.0.0.1:{}/a.git", free_port());
    let mirror =
        format!("mirror add http://anna:hunter2@{server} --push --interval 5min --volume cell");
    let rules = [
        "order ledger --voters first --volume cell",
        "volume retention --keep-within 90d --keep-daily 0 --keep-monthly 0 --history --history-of nightly-* --yes",
        "volume quota 5G",
        "volume create photos --nodes first,tag:fast --private",
        "copies 2 --heal-after 2h",
        "copies layout --zone attic",
        "share ledger --volume cell --name guests --upload 1M",
        &mirror,
        "volume protect --volume cell",
    ];
    for line in rules {
        run_line(&first, line);
    }
    let token = run_line(
        &first,
        "token create ci --rights write --path ledger --expires 30d",
    );
    let copy = copy_new_backup(&lab, &vault, "rescued");
    for secret in ["hunter2", token.trim()] {
        assert!(!has_text(&copy.state, secret), "{secret}");
    }
    first.stop();
    vault.stop();

    let rescued = copy.start();
    let missing = list_missing_rules(&rescued);
    let commands = [
        "cellfs order ledger --volume cell",
        "cellfs order --voters first",
        "cellfs volume protect --volume cell",
        "cellfs volume quota 5G --volume cell",
        "--keep-within 90d --keep-daily 0 --keep-monthly 0 --history --history-of 'nightly-*' --volume cell",
        "cellfs volume create photos --nodes first,tag:fast --private",
        "cellfs copies 2",
        "cellfs copies --heal-after 2h",
        "cellfs copies layout --node first --zone attic",
        "cellfs serve --backups 30d",
        &format!("cellfs mirror add 'http://{server}' --push --interval 5min --volume cell"),
        "cellfs token create ci --rights write --path ledger --expires 30d --volume cell",
        "cellfs share ledger --name guests --upload 1M --expires 7d --volume cell",
    ];
    for command in commands {
        let is_named = missing.iter().any(|line| line.contains(command));
        assert!(is_named, "no {command:?} in {missing:#?}");
    }
    assert_eq!(missing.len(), commands.len(), "{missing:#?}");
    for line in &missing {
        let flags = ["--voters first", "--nodes first", "--node first"];
        let names_first = flags.iter().any(|flag| line.contains(flag));
        assert_eq!(line.contains("let first join"), names_first, "{line}");
        assert_eq!(
            line.contains("another machine"),
            line.contains("--join"),
            "{line}"
        );
    }

    // The warnings outlast a restart, and each ends with its command.
    let rescued = rescued.kill().start();
    assert_eq!(list_missing_rules(&rescued), missing);
    let setup = lab.node("first");
    fs::remove_dir_all(&setup.state).expect("removed");
    let _first = setup.join(&invite(&rescued, "admin")).start();
    let describe = || list_missing_rules(&rescued).join("\n");
    wait_until(SOON, || !describe().contains("let first join"), describe);
    for line in missing.iter().filter(|line| !line.contains("cellfs serve")) {
        let command = line.split_once(": cellfs ").expect("a command").1;
        // On a terminal, the command would ask before it replaces `--keep-all`.
        run_line(&rescued, &command.replace("retention", "retention --yes"));
    }
    let left = list_missing_rules(&rescued);
    assert!(
        matches!(&left[..], [only] if only.contains("--backups")),
        "{left:#?}"
    );
    fs::remove_file(rescued.state().join("former-rules")).expect("removed");
    assert_eq!(list_missing_rules(&rescued), [""; 0]);
}

#[needs::fuse]
#[test]
fn former_members_join_a_rescued_cell_without_their_purges() {
    let lab = TestCluster::new();
    let laptop = lab.first("laptop");
    let disk = lab.dir("disk");
    let vault = lab
        .node("vault")
        .args(["--content-dir".as_ref(), disk.as_os_str()]);
    let vault = start_vault(vault, &invite(&laptop, "reader"));
    laptop.cli(&["volume", "create", "photos"]);
    laptop.write("thesis", "final text");
    let film = fresh_noise(5 << 20);
    laptop.write("film", &film);
    fs::write(lab.path("object"), "an object").expect("written");
    let object = run_line(
        &laptop,
        &format!("object add {} --level all", lab.path("object").display()),
    );
    sync(&laptop);
    let rescued = copy_new_backup(&lab, &vault, "rescued");

    laptop.cli(&["object", "remove", object.trim(), "--volume", "cell"]);
    run_line(&laptop, "volume purge thesis --volume cell --yes");
    laptop.write("unsent", "later work");
    wait_converged(&[&laptop, &vault], "cell", SOON);
    let backups = list_backups(&vault, &[]);
    leave(vault);
    leave(laptop);

    // The former members join through a node that has never had the backup.
    let rescued = rescued.start();
    let desktop = lab.node("desktop").join(&invite(&rescued, "admin")).start();
    let rescued = rescued.stop();
    let laptop = lab
        .node("laptop")
        .args(["--bring-files"])
        .join(&invite(&desktop, "admin"))
        .start();
    let vault = start_vault(lab.node("vault"), &invite(&desktop, "reader"));
    let rescued = rescued.start();
    laptop.wait_for("thesis", "final text");
    laptop.write("new", "new");
    sync(&laptop);
    for node in [&rescued, &desktop, &laptop] {
        assert!(node.has("thesis", "final text") && node.has("new", "new"));
        assert_eq!(
            node.cli(&["object", "get", object.trim(), "-"]),
            "an object"
        );
    }
    assert!(list_backups(&vault, &["--now"]).starts_with(&backups));
    let is_green = |node: &RunningNode| node.try_cli(&["status", "--check"]).status.success();
    for node in [&vault, &desktop] {
        wait_until(SOON, || is_green(node), || node.cli(&["status"]));
    }

    // Each copy gives its files back, and holds a purge until it is removed.
    run_line(&rescued, "volume purge new --volume cell --yes");
    laptop.wait_gone("new");
    assert!(
        rescued
            .cli(&["volume", "purge", "--json"])
            .contains("in-use")
    );
    for node in [&laptop, &vault] {
        let warnings = node.status().warnings.concat();
        let copy = warnings.split_once("--state ").expect(&warnings).1;
        let copy = Path::new(copy.split_once(';').expect(&warnings).0);
        let export = lab.path(&format!("{}.export", node.name()));
        let args = [
            "volume",
            "export",
            "--volume=cell",
            export.to_str().expect("UTF-8"),
        ];
        let output = harness::cellfs(copy, &args);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(
            fs::read(export.join("unsent")).expect("read"),
            b"later work"
        );
        assert!(fs::read(export.join("film")).expect("read") == film);
        fs::remove_dir_all(copy).expect("removed");
    }
    let states = || rescued.cli(&["volume", "purge", "--json"]);
    wait_until(SOON, || !states().contains("in-use"), states);
}

#[slow]
#[needs::fuse]
#[test]
fn a_rescued_cell_refuses_a_later_cut_from_a_node_that_cannot_set_it_aside() {
    let lab = TestCluster::new();
    let laptop = lab.first("laptop");
    let vault = start_vault(lab.node("vault"), &invite(&laptop, "reader"));
    for text in ["first draft", "final text"] {
        laptop.write("thesis", text);
        sync(&laptop);
    }
    let rescued = copy_new_backup(&lab, &vault, "rescued").start();
    leave(vault);
    run_line(
        &laptop,
        "volume retention --keep-within 1s --keep-daily 0 --keep-monthly 0 --history --yes",
    );
    let is_cut = || {
        laptop.write("other", fresh_noise(8));
        sync(&laptop);
        laptop.cli(&["node", "gc"]);
        run_line(&laptop, "log thesis --volume cell").contains("earlier changes")
    };
    wait_until(SOON, is_cut, || laptop.cli(&["volume", "retention"]));

    // The node is alone, and moves while its folder is in use.
    let dir = laptop.dir().to_str().expect("UTF-8");
    laptop.cli(&[
        "mount",
        dir,
        "--join",
        &invite(&rescued, "admin"),
        "--bring-files",
    ]);
    let check = || format!("{:?}", laptop.try_cli(&["status", "--check"]));
    wait_until(
        SOON,
        || check().contains("cellfs node leave --force"),
        check,
    );
    let has_refused = || rescued.log().contains("refusing a later purge or pruning");
    wait_until(SOON, has_refused, || rescued.log());
    let log = run_line(&rescued, "log thesis --volume cell");
    assert!(
        log.contains("created") && !rescued.at("other").exists(),
        "{log}"
    );

    leave(laptop);
    let laptop = lab
        .node("laptop")
        .args(["--bring-files"])
        .join(&invite(&rescued, "admin"))
        .start();
    laptop.write("new", "new");
    rescued.wait_for("new", "new");
    assert!(run_line(&laptop, "log thesis --volume cell").contains("created"));
}

#[needs::fuse]
#[test]
fn a_rescued_cell_needs_a_new_secret_and_gets_no_policy_from_its_members() {
    let lab = TestCluster::new();
    let with_secret = |setup: TestNodeBuilder, name: &str| {
        setup.args(["--secret", &format!("the {name} secret of this test")])
    };
    let laptop = with_secret(lab.node("laptop"), "former").start();
    let vault = start_vault(lab.node("vault"), &invite(&laptop, "reader"));
    laptop.write("thesis", "final text");
    sync(&laptop);
    let copy = copy_new_backup(&lab, &vault, "rescued");
    vault.stop();
    run_line(&laptop, "volume purge thesis --volume cell --yes");
    let former_state = laptop.stop().state;

    let refused = with_secret(copy.clone(), "former").spawn();
    let log = refused.log_path();
    assert_eq!(refused.wait_for_exit(), Some(5));
    let refusal = fs::read_to_string(log).expect("a log");
    assert!(refusal.contains("start with a new secret"), "{refusal}");
    let address = format!("127.0.0.1:{}", free_port());
    let rescued = with_secret(copy, "new").listen(&address).start();
    fs::remove_dir_all(former_state.join("cell")).expect("removed");
    let laptop = with_secret(lab.node("laptop"), "new")
        .join(&address)
        .start();
    laptop.wait_for("thesis", "final text");
    laptop.write("new", "new");
    rescued.wait_for("new", "new");
    // The command returns once the member has the same settings.
    run_line(&laptop, "volume quota 5G");
    let missing = list_missing_rules(&rescued).concat();
    assert!(
        missing.contains("the retention policy of volume cell"),
        "{missing}"
    );
}

#[needs::fuse]
#[test]
fn a_backup_of_an_earlier_release_names_its_policy_and_the_kinds_of_rules_that_it_lacks() {
    let lab = TestCluster::new();
    let laptop = lab.first("laptop");
    let vault = start_vault(lab.node("vault"), &invite(&laptop, "reader"));
    laptop.write("thesis", "final text");
    sync(&laptop);
    let copy = copy_new_backup(&lab, &vault, "rescued");
    fs::remove_file(copy.state.join("former-rules")).expect("removed");

    let rescued = copy.start();
    assert!(rescued.has("thesis", "final text"));
    let missing = list_missing_rules(&rescued).concat();
    for part in [
        "cellfs volume retention --keep-within 30d",
        "any ordered directories",
    ] {
        assert!(missing.contains(part), "{missing}");
    }
}

//! System calls under a limit on open files, through two folders, and without the file's content.

use harness::copies::{copy_on_node, wait_for_file, where_file};
use harness::{RunningNode, TestCluster};
use testkit::fresh_noise;

use super::{scenario, text};

fn node_with_files(lab: &TestCluster) -> RunningNode {
    let node = lab.first("n1");
    node.write("small", "text");
    node.write("large", vec![b'.'; 2 << 20]);
    node.wait_committed();
    node
}

#[slow]
#[needs::fuse]
#[test]
fn programs_open_more_files_than_the_node_has_descriptors() {
    let lab = TestCluster::new();
    let node = lab
        .node("n1")
        .under(["prlimit", "--nofile=256:256"])
        .start();
    scenario("write_many_open_files", &[node.dir()]);
    let node = node.kill().start();
    scenario("read_many_files", &[node.dir()]);
    assert_eq!(node.cell().journal, "ok");
}

#[needs::fuse]
#[test]
fn a_lack_of_descriptors_does_not_poison_the_journal() {
    let lab = TestCluster::new();
    let node = lab
        .node("n1")
        .under(["prlimit", "--nofile=256:1024"])
        .start();
    scenario("sync_without_descriptors", &[node.dir(), node.state()]);
    node.wait_committed();
    assert_eq!(node.cell().journal, "ok");
    assert_eq!(node.read("synced"), "during after");
}

#[needs::fuse]
#[test]
fn concurrent_appends_through_two_folders_keep_every_line_whole() {
    let lab = TestCluster::new();
    let node = lab.first("n1");
    let second = lab.mount_point("second");
    node.cli(&["mount", text(&second)]);
    scenario("append_through_both", &[node.dir(), &second]);
}

#[needs::fuse]
#[test]
fn a_write_beside_a_reader_removes_set_id_bits_at_once() {
    let lab = TestCluster::new();
    scenario("write_set_id_files", &[node_with_files(&lab).dir()]);
}

#[needs::fuse]
#[test]
fn reads_update_access_times_by_the_rule_of_relatime() {
    let lab = TestCluster::new();
    let node = node_with_files(&lab);
    let noatime = lab.mount_point("noatime");
    std::fs::create_dir(node.at("dir")).expect("created");
    node.cli(&["mount", text(&noatime), "-o", "noatime"]);
    scenario("access_times", &[node.dir(), &noatime]);
}

#[slow]
#[needs::fuse]
#[test]
fn a_truncating_open_fetches_nothing_and_a_signal_ends_a_wait() {
    let lab = TestCluster::new();
    let a = lab.first("a");
    let b = lab.node("b").join(&a.invite(1));
    let b = b.args(["--keep", "pinned"]).start();
    let content = fresh_noise(6 << 20);
    for name in ["film", "replaced"] {
        a.write(name, &content);
        wait_for_file(&b, name, content.len());
    }
    scenario("replace_content", &[b.dir()]);
    a.wait_for("replaced", "new");
    // Both files had the same chunks.
    assert_eq!(copy_on_node(&where_file(&b, "film"), &b), (false, 0));
    a.kill();
    scenario("interrupt_waits", &[b.dir()]);
}

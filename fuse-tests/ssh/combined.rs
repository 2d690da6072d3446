//! SSH beside other features: a cut history, a drain, a wrong clock and a restricted volume.

use harness::TestCluster;

use super::SshClient;

#[slow]
#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn clients_keep_working_after_a_cut_of_the_history() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let node = client.node(&lab, "n1").start();
    let script = r#"
    for n in 1 2 3; do echo "version $n" >f; batch 'put f cell/f'; done
    "$CELLFS" volume retention --keep-within 1s --keep-daily 0 --keep-monthly 0 --history --yes
    soon bash -c '"$CELLFS" node gc; rm -rf a; git clone -q node:cell a && git -C a log -p >log && ! grep "version 1" log'
    cd a; cmp f ../f; echo pushed >f; git commit -q -a -m x; git push -q
    batch 'get cell/f back'; cmp back f"#;
    client.run(&node, script);
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn uploads_to_a_node_with_a_wrong_clock_survive_its_drain() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let first = lab.first("n1");
    let second = client.node(&lab, "n2").clock_ahead("+1h");
    let second = second.join(&first.invite(1)).start();
    client.run(
        &second,
        "head -c 6M /dev/urandom >large; echo old >small; batch 'put large cell/' 'put small cell/'",
    );
    first.wait_for("small", "old\n");
    first.write("small", "new");
    second.wait_for("small", "new");
    client.run(
        &second,
        "batch 'get cell/small back'; [ $(cat back) = new ]",
    );
    first.cli(&["node", "drain", "n2"]);
    drop(second.stop());
    let read = |path| std::fs::read(path).expect("read");
    assert!(read(first.at("large")) == read(client.home.join("large")));
}

#[needs::fuse]
#[needs::programs("ssh")]
#[test]
fn a_node_without_a_private_volume_names_the_node_that_has_it() {
    let lab = TestCluster::new();
    let client = SshClient::new(&lab, "owner", "ed25519");
    let first = lab.first("n1");
    first.cli(&["volume", "create", "media", "--nodes", "n1", "--private"]);
    let second = client.node(&lab, "n2").join(&first.invite(1)).start();
    let script = r#"
    soon bash -c 'git ls-remote node:media 2>&1 | grep n1'
    git init -q a; cd a; git commit -q --allow-empty -m x; fails n1 git push node:media main
    fails '' batch "put $HOME/key.pub media/f"
    fails '' batch 'mkdir media'"#;
    client.run(&second, script);
}

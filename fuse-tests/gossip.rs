//! `cellfs gossip kv`, `send`, `receive` and `eval`, with real nodes.

use std::fs::{self, File};
use std::process::{Command, Output};

use harness::observers::BackgroundProcess;
use harness::{RunningNode, SOON, TestCluster, program, run, wait_until};
use serde_json::{Value, json};

fn serve_cell(lab: &TestCluster) -> [RunningNode; 3] {
    let first = lab.node("n1").serve().start();
    let ticket = first.invite(2);
    let [second, third] = ["n2", "n3"].map(|name| lab.node(name).serve().join(&ticket).start());
    [first, second, third]
}

fn wait_for_value(node: &RunningNode, owner: &str, key: &str, value: Option<&str>) {
    let has_value = || {
        let output = node.try_cli(&["gossip", "kv", "get", owner, key]);
        let printed = output.status.success().then_some(output.stdout);
        printed == value.map(|value| format!("{value}\n").into_bytes())
    };
    wait_until(SOON, has_value, || node.cli(&["gossip", "kv", "list"]));
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, text: &str) {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(code) && error.contains(text),
        "{output:?}"
    );
}

#[test]
fn entries_reach_all_members_and_survive_a_kill() {
    let lab = TestCluster::new();
    let [first, second, third] = serve_cell(&lab);
    let watch = BackgroundProcess::watch(
        second.state(),
        &["--members", "--since", "start"],
        lab.path("watch"),
    );
    first.cli(&["gossip", "kv", "set", "load", "-0.4"]);
    first.cli(&["gossip", "kv", "set", "gone soon", "a\tb"]);
    second.cli(&["gossip", "kv", "set", "load", "its own"]);
    wait_for_value(&third, "n1", "gone soon", Some("a\tb"));
    wait_for_value(&third, "n2", "load", Some("its own"));
    watch.wait_for_output(r#""kv/load":"-0.4""#);
    assert_eq!(first.cli(&["gossip", "kv", "get", "load"]).trim(), "-0.4");
    assert_fails(
        &third.try_cli(&["gossip", "kv", "delete", "load"]),
        1,
        "only a node itself",
    );
    assert_fails(
        &first.try_cli(&["gossip", "kv", "set", "big", &"x".repeat(4097)]),
        2,
        "4096",
    );
    assert_fails(
        &first.try_cli(&["gossip", "kv", "set", "", "value"]),
        2,
        "the key is empty",
    );

    let longest = "k".repeat(256);
    first.cli(&["gossip", "kv", "set", &longest, "fits"]);
    wait_for_value(&third, "n1", &longest, Some("fits"));
    assert_fails(
        &first.try_cli(&["gossip", "kv", "set", &"k".repeat(257), "value"]),
        2,
        "the limit is 256",
    );

    first.cli(&["gossip", "kv", "delete", &longest]);
    first.cli(&["gossip", "kv", "delete", "gone soon"]);
    first.cli(&["gossip", "kv", "set", "last", "write"]);
    let _first = first.kill().start();
    wait_for_value(&third, "n1", "last", Some("write"));
    let list: Value =
        serde_json::from_str(&third.cli(&["gossip", "kv", "list", "--json"])).expect("JSON");
    assert_eq!(
        list["members"][0]["entries"],
        json!({"load": "-0.4", "last": "write"})
    );

    fs::write(third.state().join("kv.json"), "damaged").expect("written");
    let third = third.stop().start();
    assert_fails(
        &third.try_cli(&["gossip", "kv", "set", "a", "b"]),
        1,
        "kv.json",
    );
    wait_for_value(&third, "n1", "last", Some("write"));
}

/// Runs `cellfs gossip send` with a body.
fn send(lab: &TestCluster, node: &RunningNode, args: &[&str], body: &[u8]) -> Output {
    fs::write(lab.path("body"), body).expect("written");
    let mut command = Command::new(program());
    command
        .args(["gossip", "send"])
        .args(args)
        .arg("--state")
        .arg(node.state());
    let body = File::open(lab.path("body")).expect("opened");
    command.stdin(body).output().expect("cellfs runs")
}

fn receiver(lab: &TestCluster, node: &RunningNode, name: &str, args: &[&str]) -> BackgroundProcess {
    let mut command = Command::new("sh");
    command
        .args(["-c", r#"exec "$0" gossip receive --json "$@" 2>&1"#])
        .arg(program());
    let receiver = BackgroundProcess::spawn(
        command.args(args).arg("--state").arg(node.state()),
        lab.path(name),
    );
    receiver.wait_for_output("waiting for messages");
    receiver
}

/// Returns the messages up to the one with the body `end`.
fn received(receiver: &BackgroundProcess) -> Vec<Value> {
    receiver.wait_for_output(r#""body":"end""#);
    let output = receiver.output();
    output
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}

#[slow]
#[test]
fn each_running_receiver_prints_each_message_once() {
    let lab = TestCluster::new();
    let [first, second, third] = serve_cell(&lab);
    let all = ["--acks", "2", "--timeout", "90s"];
    let send_to_all = |node, tag, body: &[u8]| {
        let output = send(&lab, node, &[&[tag], &all[..]].concat(), body);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    wait_until(
        SOON,
        || send(&lab, &first, &["early"], b"").status.success(),
        String::new,
    );
    assert_eq!(send_to_all(&first, "early", b""), "confirmed: n2, n3\n");
    let own = receiver(&lab, &first, "own", &["--tag", "job"]);
    let tagged = receiver(&lab, &second, "tagged", &["--tag", "job"]);
    let any = receiver(&lab, &second, "any", &[]);
    for number in 0..10 {
        send_to_all(&first, "job", number.to_string().as_bytes());
    }
    send_to_all(&first, "binary", &[0xff; 60 << 10]);
    any.wait_for_output("binary");
    let second = second.kill().start();
    send_to_all(&first, "job", b"end");
    let expected: Vec<_> = (0..10)
        .map(|n| json!(n.to_string()))
        .chain([json!("end")])
        .collect();
    for receiver in [&own, &tagged] {
        assert_eq!(
            Vec::from_iter(received(receiver).iter().map(|m| m["body"].clone())),
            expected
        );
    }
    let messages = received(&any);
    let binary = messages
        .iter()
        .find(|m| m["tag"] == "binary")
        .expect("received");
    assert_eq!(
        (&binary["name"], &binary["body"]),
        (&json!("n1"), &Value::Null)
    );
    assert_eq!(binary["body_base64"], "/".repeat(80 << 10));

    assert_fails(
        &send(&lab, &first, &["big"], &[0; (60 << 10) + 1]),
        2,
        "too large",
    );
    assert_fails(
        &send(&lab, &first, &["many", "--acks", "3"], b""),
        2,
        "which is 2",
    );
    third.stop();
    let partial = send(
        &lab,
        &first,
        &["job", "--acks", "2", "--timeout", "3s"],
        b"",
    );
    assert_fails(&partial, 1, "1 of 2 members confirmed");
    assert_eq!(partial.stdout, b"confirmed: n2\nnot confirmed: n3\n");
    second.stop();
    let is_refused = || {
        let output = send(&lab, &first, &["job", "--timeout", "100ms"], b"");
        String::from_utf8_lossy(&output.stderr).contains("no other member is connected")
    };
    wait_until(SOON, is_refused, String::new);
}

#[test]
fn eval_prints_json_writes_a_page_and_refuses_nonsense() {
    let lab = TestCluster::new();
    let scenario = "gossip eval --nodes 10 --latency 100ms --loss 5% --kill 30% --partition 1s \
                    --churn 20%/min --duration 40s --json --html";
    let json = run(Command::new(program())
        .args(scenario.split(' '))
        .arg(lab.path("page.html")));
    let report: Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(
        (&report["reliability"], &report["converged"]),
        (&json!(1.0), &json!(true))
    );
    assert_eq!(report["failure_ms"]["count"], 4);
    assert_eq!(report["nodes"].as_array().expect("a list").len(), 11);
    let page = fs::read_to_string(lab.path("page.html")).expect("a page");
    assert_eq!(page.matches("<polyline").count(), 4);
    for (flag, value) in [
        ("--nodes", "1"),
        ("--loss", "100%"),
        ("--loss", "5"),
        ("--churn", "NaN%"),
        ("--latency", "100"),
    ] {
        let output = Command::new(program())
            .args(["gossip", "eval", flag, value])
            .output();
        assert_fails(&output.expect("cellfs runs"), 2, "Error: ");
    }
}

//! Commands that meet a node of another control protocol, and a node that cannot restart in place.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{Receiver, Sender, channel};

use serde_json::{Value, json};

use super::{CliFixture, send_raw_request};

fn answer_in_protocol_1(mut stream: &UnixStream, arrived: &Sender<String>) {
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        let request: Value = serde_json::from_str(&line).unwrap_or_default();
        let refuse = |what| json!({"v": 1, "error": {"what": what, "hint": "-", "code": 1}});
        let answer = match request["op"].as_str().filter(|_| request["v"] == 1) {
            Some("shutdown") => json!({"v": 1, "ok": null}),
            Some("status") => json!({"v": 1, "ok": {"pid": 0, "mounts": []}}),
            Some(_) => refuse("its handover format is incompatible"),
            None => refuse("the node speaks 1"),
        };
        let _ = arrived.send(line);
        let _ = writeln!(stream, "{answer}");
    }
}

/// Serves the control socket like a node of protocol 1, and returns the lines that arrive.
fn serve_protocol_1(home: &CliFixture) -> Receiver<String> {
    std::fs::create_dir(&home.state).expect("made");
    let listener = UnixListener::bind(home.state.join("control.sock")).expect("a socket");
    let (arrived, lines) = channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let arrived = arrived.clone();
            std::thread::spawn(move || answer_in_protocol_1(&stream, &arrived));
        }
    });
    lines
}

#[test]
fn a_command_tells_how_to_switch_an_earlier_node_and_sends_no_content() {
    let home = CliFixture::new();
    let lines = serve_protocol_1(&home);
    let file = home.dir.path().join("file");
    std::fs::write(&file, "\n{\"v\":1,\"op\":\"shutdown\"}\n").expect("written");
    let switch = format!("cellfs node restart --state {}\n", home.state.display());
    let add = ["object", "add", file.to_str().expect("UTF-8")];
    for words in [&["status"][..], &["invite"], &add] {
        let output = home.run(words);
        assert_eq!(output.code, 1, "{words:?}");
        assert!(output.err.ends_with(&switch), "{}", output.err);
        assert_eq!(lines.try_iter().count(), 1, "{words:?}");
    }
}

#[test]
fn a_stop_and_a_restart_reach_an_earlier_node() {
    let home = CliFixture::new();
    let lines = serve_protocol_1(&home);
    home.ok(&["node", "stop"]);
    let last = lines.try_iter().last();
    assert_eq!(last.as_deref(), Some(r#"{"v":1,"op":"shutdown"}"#));

    let output = home.run(&["node", "restart"]);
    assert_eq!(output.code, 1);
    let stop = format!(" node stop --state {}\n", home.state.display());
    for part in ["its handover format is incompatible", &stop] {
        assert!(output.err.contains(part), "{}", output.err);
    }
    let restart = r#"{"v":1,"op":"restart","program":"/"#;
    assert!(lines.try_iter().any(|line| line.starts_with(restart)));
}

#[test]
fn a_node_refuses_each_earlier_command_and_reads_no_upload() {
    let home = CliFixture::new();
    home.ok(&["serve"]);
    let requests = [
        r#"{"v":1,"op":"status"}"#,
        r#"{"v":1,"op":"add"}"#,
        "\x17\0\0\0",
        r#"{"v":2,"op":"status"}"#,
    ];
    let answers = send_raw_request(&home.state, (requests.join("\n") + "\n").as_bytes());
    assert_eq!(answers.matches("another release").count(), 2, "{answers}");
    assert_eq!(answers.lines().count(), 3, "{answers}");
}

#[test]
fn a_refused_restart_lists_the_flags_of_the_node() {
    let home = CliFixture::new();
    home.ok(&["serve", "--name", "a$b", "--volume", "notes"]);
    let said = home.run(&["node", "restart"]).err;
    let state = home.state.display();
    let serve = format!(" serve --state {state} '--name=a$b' --volume=notes\n");
    assert!(said.ends_with(&serve), "{said}");
}

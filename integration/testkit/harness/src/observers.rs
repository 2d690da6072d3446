//! Background clients that follow a node's events, and curl for single requests.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use super::{RunningNode, SOON, program, run, wait_until};

/// A process whose output goes to files. Dropping the value kills the process.
#[derive(Debug)]
pub struct BackgroundProcess {
    pub child: Child,
    output: PathBuf,
}

impl BackgroundProcess {
    /// Starts a command. Standard output and standard error both go to `output`.
    pub fn spawn(command: &mut Command, output: PathBuf) -> Self {
        let file = File::create(&output).expect("an output file");
        let errors = file.try_clone().expect("a descriptor");
        command.stdin(Stdio::null()).stdout(file).stderr(errors);
        let child = command.spawn().expect("it starts");
        Self { child, output }
    }

    /// Starts `cellfs volume watch --json`.
    pub fn watch(state: &Path, args: &[&str], output: PathBuf) -> Self {
        let mut command = Command::new(program());
        command.args(["volume", "watch", "--json"]).args(args);
        Self::spawn(command.env("CELLFS_STATE", state), output)
    }

    pub fn output(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap_or_default()
    }

    pub fn wait_for_output(&self, text: &str) {
        let complain = || format!("no {text:?} in:\n{}", self.output());
        wait_until(SOON, || self.output().contains(text), complain);
    }

    /// Returns the complete events so far, from JSON lines or from server-sent events.
    pub fn events(&self) -> Vec<Value> {
        parse_events(&self.output())
    }

    /// Waits for an event whose [`summary`] is `expected`.
    pub fn wait_for_event(&self, expected: &str) -> Value {
        let find = || {
            self.events()
                .into_iter()
                .find(|event| summary(event) == expected)
        };
        let complain = || format!("no {expected:?} in:\n{}", self.output());
        wait_until(SOON, || find().is_some(), complain);
        find().expect("found before")
    }

    pub fn wait_for_exit(&mut self) {
        let has_ended = || self.child.try_wait().expect("a child").is_some();
        wait_until(SOON, has_ended, || "the process still runs".to_owned());
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn parse_events(text: &str) -> Vec<Value> {
    let lines = text.lines().map(|line| line.trim_start_matches("data: "));
    lines.flat_map(serde_json::from_str).collect()
}

/// Shortens an event to words such as `version n1 created:a` or `member-lost n3`.
pub fn summary(event: &Value) -> String {
    let text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let list = |key: &str| event[key].as_array().cloned().unwrap_or_default();
    let mut words = vec![text(&event["type"])];
    words.extend(event.get("name").map(text));
    for path in list("paths") {
        words.push(format!("{}:{}", text(&path["change"]), text(&path["path"])));
    }
    words.extend(list("refs").iter().map(text));
    words.extend(
        list("conflicts")
            .iter()
            .map(|conflict| text(&conflict["path"])),
    );
    words.join(" ")
}

/// Returns a curl command for a route of a node, in the node's network namespace.
pub fn curl_route(node: &RunningNode, route: &str) -> Command {
    let mut command = Command::new("nsenter");
    if rustix::process::geteuid().is_root() {
        command.arg(format!("--net=/proc/{}/ns/net", node.pid()));
    } else {
        // Only root has nodes in other namespaces.
        command = Command::new("env");
    }
    command
        .args(["curl", "-q", "--silent", "--no-buffer", "--noproxy", "*"])
        .arg(format!("http://{}{route}", node.status().listen));
    command
}

/// Returns the status and the body of a request.
pub fn fetch_route(node: &RunningNode, route: &str, args: &[&str]) -> (u16, String) {
    let mut command = curl_route(node, route);
    let output = run(command.args(args).args(["-m", "90", "-w", "%{http_code}"]));
    let (body, status) = output.split_at(output.len() - 3);
    (status.parse().expect("a status"), body.to_owned())
}

/// Returns the sum of the samples of a node's metrics that begin with `name`.
pub fn read_metric(node: &RunningNode, name: &str) -> u64 {
    let (_, page) = fetch_route(node, "/metrics", &[]);
    let samples = page.lines().filter(|line| line.starts_with(name));
    let values = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
    values.sum()
}

/// Returns how often a node has taken a step in a volume, such as `commit`.
pub fn count_steps(node: &RunningNode, step: &str) -> u64 {
    let family = "cellfs_volume_operation_duration_seconds_count";
    read_metric(node, &format!("{family}{{operation=\"{step}\"}}"))
}

/// Returns the `Authorization` header for the token of `cellfs volume url`.
pub fn url_token_header(node: &RunningNode, flags: &[&str]) -> String {
    let url = node.cli(&[&["volume", "url"], flags].concat());
    let token = url.split([':', '@']).nth(2).expect("a token");
    format!("Authorization: Bearer {token}")
}

/// Returns the `Authorization` header for the node's own write token, which covers all volumes.
pub fn own_token_header(node: &RunningNode) -> String {
    let token = crate::curl::CurlClient::writer(node).token;
    format!("Authorization: Bearer {token}")
}

/// Waits until `cellfs status --check` has a color and exactly the given codes.
pub fn wait_for_health(node: &RunningNode, color: &str, codes: &[&str]) {
    let check = || node.try_cli(&["status", "--check", "--json"]);
    let exit_code = [("green", 0), ("yellow", 6), ("red", 7)];
    let exit_code = exit_code
        .iter()
        .find(|pair| pair.0 == color)
        .map(|pair| pair.1);
    let matches = || {
        let output = check();
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let reasons = report["reasons"].as_array().expect("a list").iter();
        let mut found: Vec<_> = reasons
            .filter_map(|reason| reason["code"].as_str())
            .collect();
        // The disk of the test machine may really be low.
        found.retain(|code| *code != "disk-low" || codes.contains(code));
        found.dedup();
        let is_color = report["status"] == color && output.status.code() == exit_code;
        found == codes && (is_color || codes.is_empty() && report["status"] == "yellow")
    };
    wait_until(SOON, matches, || format!("not {color}: {:?}", check()));
}

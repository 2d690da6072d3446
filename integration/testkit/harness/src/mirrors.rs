//! A git server for mirrors, and signed webhooks.

use std::path::{Path, PathBuf};
use std::process::Command;

use cellfs_mirrors::commands::MirrorStatus;

use super::git::git;
use super::observers::{BackgroundProcess, fetch_route};
use super::{RunningNode, SOON, TestCluster, run, wait_until};

/// Creates the bare repository `server/a.git`, whose default branch is `branch`.
pub fn server_repository(lab: &TestCluster, branch: &str) -> PathBuf {
    git(
        &lab.dir("server"),
        &["init", "-q", "--bare", "-b", branch, "a.git"],
    );
    lab.path("server/a.git")
}

/// Starts `git daemon` for that repository. `command` is a wrapper such as `env`.
pub fn serve_git(
    lab: &TestCluster,
    command: &mut Command,
    ip: &str,
    port: u16,
) -> BackgroundProcess {
    // `git daemon` would run as a child of `git` and survive the kill.
    let daemon = Path::new(&git(&lab.path(""), &["--exec-path"])).join("git-daemon");
    command
        .arg(daemon)
        .args([
            "--export-all",
            "--enable=receive-pack",
            "--reuseaddr",
            "--verbose",
        ])
        .args([format!("--listen={ip}"), format!("--port={port}")])
        .arg(format!("--base-path={}", lab.path("server").display()));
    let server = BackgroundProcess::spawn(command, lab.path("server.log"));
    server.wait_for_output("Ready to rumble");
    server
}

/// Adds a mirror and returns the secret of its webhooks.
pub fn add_mirror(node: &RunningNode, args: &[&str]) -> String {
    let added = node.cli(&[&["mirror", "add", "--json"], args].concat());
    let added: serde_json::Value = serde_json::from_str(&added).expect("JSON");
    added["secret"].as_str().unwrap_or_default().to_owned()
}

/// Waits until the only mirror has a state and a message that contains `text`.
pub fn wait_for_mirror(node: &RunningNode, state: &str, text: &str) -> MirrorStatus {
    let current = || node.status().mirrors.pop().unwrap_or_default();
    let fits = |mirror: &MirrorStatus| {
        mirror.state.as_str() == state && mirror.message.as_deref().unwrap_or("").contains(text)
    };
    let mut last = MirrorStatus::default();
    let look = || {
        last = current();
        fits(&last)
    };
    wait_until(SOON, look, || format!("{:?}", current()));
    last
}

/// Sends a webhook that openssl has signed, with headers as `GitHub` or `Gitea` writes them.
pub fn send_webhook(node: &RunningNode, secret: &str, service: &str, event: &str) -> u16 {
    let payload = r#"{"ref":"refs/heads/main","repository":{"clone_url":"not used"}}"#;
    let sign = r#"printf %s "$1" | openssl dgst -sha256 -hmac "$2" -r"#;
    let printed = run(crate::shell::shell_command(sign).args(["sign", payload, secret]));
    let digits = &printed[..64];
    let signature = match service {
        "GitHub" => format!("X-Hub-Signature-256: sha256={digits}"),
        _ => format!("X-Gitea-Signature: {digits}"),
    };
    let event = format!("X-{service}-Event: {event}");
    let args = ["-H", &signature, "-H", &event, "--data-binary", payload];
    fetch_route(node, "/v1/hooks/cell", &args).0
}

//! Stand-ins for machines on which commands find their nodes without `--state`.
//!
//! Each has its own mounts, its own `/var/lib` and its own processes, which all end with the value. The machines of a
//! test share a network that has only a loopback device.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use harness::shell::shell_words;
use harness::{TestCluster, program};

const FUNCTIONS: &str = r#"
soon() { until eval "$1"; do [ $SECONDS -lt 90 ] || return 1; sleep 0.1; done; }
"#;
const FIRST_PROCESS: &str =
    "ip link set lo up; mount -t tmpfs none /var/lib; echo ready; cat >/dev/null; exit";

pub(crate) struct BareMachine {
    holder: Child,
    home: PathBuf,
}

/// The exit code of a script, and what it has printed to both outputs.
#[derive(Debug)]
pub(crate) struct ScriptResult {
    pub(crate) code: Option<i32>,
    pub(crate) text: String,
}

impl BareMachine {
    /// Starts machines with these host names.
    pub(crate) fn start_all<const N: usize>(lab: &TestCluster, names: [&str; N]) -> [Self; N] {
        let mut first = None;
        names.map(|name| {
            let machine = Self::start(lab, name, first);
            first.get_or_insert_with(|| machine.holder.id());
            machine
        })
    }

    fn start(lab: &TestCluster, name: &str, neighbour: Option<u32>) -> Self {
        let home = lab.dir(name).canonicalize().expect("a directory");
        let bin = lab.dir(&format!("{name}/bin"));
        let program = program().canonicalize().expect("the program exists");
        std::os::unix::fs::symlink(program, bin.join("cellfs")).expect("a link");

        let mut command = Command::new(if neighbour.is_some() {
            "nsenter"
        } else {
            "unshare"
        });
        match neighbour {
            Some(process) => command.args([&format!("--net=/proc/{process}/ns/net"), "unshare"]),
            None => command.arg("--net"),
        };
        let mut holder = command
            .args([
                "--mount",
                "--uts",
                "--pid",
                "--fork",
                "--kill-child",
                "--mount-proc",
            ])
            .args(shell_words(&format!("hostname {name}; {FIRST_PROCESS}")))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("util-linux is installed");
        let mut line = String::new();
        let mut output = BufReader::new(holder.stdout.take().expect("piped"));
        output.read_line(&mut line).expect("a line");
        assert_eq!(line, "ready\n");
        Self { holder, home }
    }

    fn execute(&self, words: &[&str], keys: &str) -> ScriptResult {
        let namespaces = format!("/proc/{}/ns", self.holder.id());
        let search_path = std::env::var("PATH").expect("PATH is set");
        let mut command = Command::new("nsenter");
        for (flag, file) in [
            ("mount", "mnt"),
            ("net", "net"),
            ("uts", "uts"),
            ("pid", "pid_for_children"),
        ] {
            command.arg(format!("--{flag}={namespaces}/{file}"));
        }
        let mut child = command
            .args(["env", "--chdir"])
            .arg(&self.home)
            .args(["timeout", "--foreground", "200"])
            .args(words)
            .env_clear()
            .env("PATH", format!("{}/bin:{search_path}", self.home.display()))
            .envs([("SHELL", "/bin/bash"), ("TERM", "dumb")])
            .env("HOME", &self.home)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("util-linux is installed");
        let mut keyboard = child.stdin.take().expect("piped");
        keyboard.write_all(keys.as_bytes()).expect("typed");
        drop(keyboard);
        let output = child.wait_with_output().expect("a child");
        let text = String::from_utf8_lossy(&output.stdout);
        ScriptResult {
            code: output.status.code(),
            text: text
                .replace(&*self.home.to_string_lossy(), "~")
                .trim_end()
                .to_owned(),
        }
    }

    pub(crate) fn try_run(&self, script: &str) -> ScriptResult {
        self.execute(&shell_words(&format!("exec 2>&1{FUNCTIONS}{script}")), "")
    }

    /// Runs a script that must succeed, and returns what it has printed.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        let result = self.try_run(script);
        assert_eq!(result.code, Some(0), "{script}\n{}", result.text);
        result.text
    }

    /// Runs a script that must fail, and print `text`.
    #[track_caller]
    pub(crate) fn refuse(&self, script: &str, text: &str) {
        let result = self.try_run(script);
        let is_refused = result.code != Some(0) && result.text.contains(text);
        assert!(is_refused, "{script}\n{result:?}");
    }

    pub(crate) fn run_on_terminal(&self, line: &str, keys: &str) -> ScriptResult {
        self.execute(
            &[
                "script",
                "--quiet",
                "--return",
                "--command",
                line,
                "/dev/null",
            ],
            keys,
        )
    }

    /// Returns a ticket of `cellfs invite` with these arguments.
    pub(crate) fn invite(&self, arguments: &str) -> String {
        self.run(&format!("cellfs invite {arguments} 2>/dev/null"))
    }
}

impl Drop for BareMachine {
    fn drop(&mut self) {
        // The first process ends with its input, and the kernel then kills all others.
        drop(self.holder.stdin.take());
        let _ = self.holder.wait();
    }
}

//! Runs the clients of `workloads.py`, and reads their logs.

use std::path::PathBuf;
use std::process::Command;

use harness::linearizability::{RegisterRequest, RequestKind};
use harness::net::TestNetwork;
use harness::observers::BackgroundProcess;
use harness::{RunningNode, TestCluster, tool};
use serde_json::Value;

/// One client of one workload, on the machine of one node.
pub(super) struct WorkloadClient {
    pub(super) workload: &'static str,
    log: PathBuf,
    pub(super) process: BackgroundProcess,
}

impl WorkloadClient {
    /// Starts a client that works in the directory with the workload's name, or in `route` over HTTP.
    pub(super) fn start(
        lab: &TestCluster,
        net: &TestNetwork,
        node: &RunningNode,
        workload: &'static str,
        route: &str,
    ) -> Self {
        let name = node.name();
        let url = node.url("cell");
        let target = match workload {
            "registers" => format!(
                "{}/v1/files/cell/{route}",
                url.rsplit_once('/').expect("a URL").0
            ),
            _ => node.at(workload).display().to_string(),
        };
        let log = lab.path(&format!("{workload}-{name}.jsonl"));
        let [nsenter, namespace] = net.nsenter_prefix(name[1..].parse().expect("a number"));
        // The death of a node ends a client that has mapped a file.
        let mut command = Command::new(nsenter);
        command
            .arg(namespace)
            .args(["sh", "-c", "until \"$@\"; do sleep 0.2; done", "sh"]);
        command.arg(tool("python3")).arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/fuse-tests/ordered/workloads.py"
        ));
        command
            .args([workload, name, &target])
            .arg(&log)
            .arg(lab.path(RUN_FILE));
        let process = BackgroundProcess::spawn(&mut command, log.with_extension("errors"));
        Self {
            workload,
            log,
            process,
        }
    }

    fn records(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let whole = text
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'));
        whole
            .map(|line| serde_json::from_str(line).expect("JSON"))
            .collect()
    }

    /// Returns the values of the acknowledged changes. Panics if the client has seen a violation.
    pub(super) fn acknowledged(&self) -> Vec<String> {
        if self.workload == "registers" {
            let changes = self
                .requests()
                .into_iter()
                .filter(|request| request.has_succeeded() && request.kind != RequestKind::Read);
            return changes.map(|change| change.value).collect();
        }
        let value = |record: Value| {
            assert!(
                record["violation"].is_null(),
                "{}: {record}",
                self.log.display()
            );
            record["value"].to_string().trim_matches('"').to_owned()
        };
        self.records().into_iter().map(value).collect()
    }

    pub(super) fn requests(&self) -> Vec<RegisterRequest> {
        self.records()
            .into_iter()
            .map(|record| serde_json::from_value(record).expect("a request"))
            .collect()
    }

    pub(super) fn describe(&self) -> String {
        let errors = self.process.output();
        let latest = Vec::from_iter(errors.lines().filter(|line| !line.is_empty()).rev().take(5));
        format!(
            "{}: last {:?}, errors {latest:?}",
            self.log.display(),
            self.records().last()
        )
    }
}

const RUN_FILE: &str = "run";

/// Clients run while this file exists, so they also end when the test fails or is killed.
pub(super) struct RunFile(PathBuf);

impl RunFile {
    pub(super) fn create(lab: &TestCluster) -> Self {
        std::fs::write(lab.path(RUN_FILE), "").expect("written");
        Self(lab.path(RUN_FILE))
    }
}

impl Drop for RunFile {
    fn drop(&mut self) {
        let _it_also_goes_with_the_directory = std::fs::remove_file(&self.0);
    }
}

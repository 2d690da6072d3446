//! Health and metrics while a disk fills up and while content is out of reach.

use std::fs::{self, File};
use std::process::Command;

use harness::copies::wait_for_same;
use harness::observers::{BackgroundProcess, fetch_route, wait_for_health};
use harness::{SOON, TestCluster, run, tool, wait_converged, wait_until};
use testkit::fresh_noise;

#[slow]
#[needs::fuse]
#[needs::programs("promtool")]
#[test]
fn health_and_metrics_follow_disks_members_and_copies() {
    let lab = TestCluster::new();
    let disk = lab.mount_point("n1.state");
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=64m", "none"])
        .arg(&disk));
    let small = lab
        .node("n1")
        .args(["--keep", "pinned", "--copies-before-drop", "2"])
        .start();
    let full = lab.node("n\"2\\").join(&small.invite(1)).start();
    let watch = BackgroundProcess::watch(
        full.state(),
        &["--members", "--since", "start"],
        lab.path("watch"),
    );
    wait_for_health(&small, "green", &[]);
    assert_eq!(fetch_route(&small, "/v1/health", &[]).0, 200);
    let is_reported = || {
        full.status().peers[0]
            .free_bytes
            .is_some_and(|free| free <= 64 << 20)
    };
    wait_until(SOON, is_reported, || full.cli(&["status"]));
    let row = format!(" MiB  {}", env!("CARGO_PKG_VERSION"));
    assert!(full.cli(&["status", "--verbose"]).contains(&row));

    let filler = disk.join("filler");
    fs::write(&filler, vec![1; 64 << 20]).expect_err("the disk is smaller");
    wait_for_health(&small, "red", &["writes-fail", "disk-low"]);
    let (status, body) = fetch_route(&small, "/v1/health", &[]);
    assert!(
        status == 503 && body.contains(r#""status":"red""#),
        "{body}"
    );
    watch.wait_for_event("disk-low n1");
    wait_for_health(&full, "yellow", &["disk-low"]);
    fs::remove_file(filler).expect("removed");
    wait_for_health(&small, "green", &[]);
    watch.wait_for_event("disk-ok n1");

    full.write("large", fresh_noise(5 << 20));
    full.wait_committed();
    wait_converged(&[&small, &full], "cell", SOON);
    wait_for_health(&small, "yellow", &["copy-missing"]);
    let stopped = full.stop();
    wait_for_health(
        &small,
        "red",
        &["content-unavailable", "member-unreachable"],
    );
    small.cli(&["copies", "pin", "large"]);
    wait_for_health(
        &small,
        "red",
        &["content-unavailable", "member-unreachable", "copy-missing"],
    );
    let full = stopped.start();
    assert_eq!(fs::read(small.at("large")).expect("fetched").len(), 5 << 20);
    wait_for_health(&small, "green", &[]);

    // The count of bytes includes every connection since the start.
    let second = fresh_noise(5 << 20);
    full.write("large", &second);
    wait_for_same(std::slice::from_ref(&small), "large", &second);
    let _full = full.stop().start();
    wait_for_health(&small, "green", &[]);
    small.write("small", "1");
    small.wait_committed();
    let (status, page) = fetch_route(&small, "/metrics", &[]);
    assert_eq!(status, 200);
    fs::write(lab.path("metrics"), &page).expect("written");
    let mut promtool = Command::new(tool("promtool"));
    promtool
        .args(["check", "metrics"])
        .stdin(File::open(lab.path("metrics")).expect("there"));
    let checked = promtool.output().expect("it starts");
    assert!(checked.status.success(), "{checked:?}\n{page}");
    for (series, least) in [
        ("member_received_bytes_total{", 1e7),
        ("member_sent_bytes_total{", 100.0),
        ("member_up{", 1.0),
        ("member_disk_free_bytes{", 1e6),
        ("disk_free_bytes ", 1e6),
        ("http_sent_bytes_total ", 100.0),
        ("queue_length{", 0.0),
        (
            r#"fuse_request_duration_seconds_count{operation="create"}"#,
            1.0,
        ),
        (
            r#"volume_operation_duration_seconds_count{operation="commit"}"#,
            1.0,
        ),
        (
            r#"http_request_duration_seconds_count{route="/v1/health",method="GET",code="503"}"#,
            1.0,
        ),
    ] {
        let line = page
            .lines()
            .find(|line| line.starts_with(&format!("cellfs_{series}")));
        let value = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        assert!(value >= Some(least), "{series}\n{page}");
    }
    // A name in the Host header may come from a web page.
    for route in ["/metrics", "/v1/health"] {
        assert_eq!(
            fetch_route(&small, route, &["-H", "Host: page.example"]).0,
            401
        );
    }
}

#[needs::fuse]
#[test]
fn status_and_metrics_show_the_jobs() {
    let lab = TestCluster::new();
    let node = lab.node("n1").start();
    let has_run = || {
        let jobs = node.status().jobs;
        jobs.iter()
            .any(|job| job.name == "replication" && job.last_run.is_some())
    };
    wait_until(SOON, has_run, || node.cli(&["status", "--jobs"]));
    let table = node.cli(&["status", "--jobs"]);
    let (_, metrics) = fetch_route(&node, "/metrics", &[]);
    for name in [
        "control",
        "http",
        "gossip",
        "replication",
        "transfers",
        "placement",
        "expiry",
    ] {
        let row = format!("\n{name} ");
        assert!(table.contains(&row), "{name} is not in {table}");
        let line = format!("cellfs_job_panics_total{{name=\"{name}\"}} 0\n");
        assert!(metrics.contains(&line), "{line} is not in {metrics}");
    }
}

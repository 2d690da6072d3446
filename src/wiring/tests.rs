//! Tests that need all services: the health, leaving the cell, and what a start removes.

use std::sync::Arc;

use cellfs_base::jobs::{self, JobState};
use cellfs_control::failure::CommandResult;
use cellfs_handover::commands::LeaveCommand;
use cellfs_network::test_kit::wait_until;
use tokio::sync::Semaphore;

use crate::test_kit::TestServices;

/// Returns the color's number and the codes of the reasons. The test machine's disk may be low.
async fn judge(services: &TestServices) -> (u8, Vec<String>) {
    let mut reasons = services.health.health().await.unwrap().reasons;
    reasons.retain(|reason| reason.code != "disk-low");
    let color = reasons.first().map_or(0, |reason| reason.status as u8);
    (
        color,
        reasons.into_iter().map(|reason| reason.code).collect(),
    )
}

#[tokio::test]
async fn a_panic_of_a_job_turns_the_health_red_until_the_job_works_again() {
    let services = TestServices::new().await;
    assert_eq!(judge(&services).await, (0, vec![]));
    let work = Arc::new(Semaphore::new(0));
    let mut starts = 0;
    let offered = work.clone();
    services.cell.jobs.spawn("fragile", move || {
        starts += 1;
        let work = offered.clone();
        let starts = starts;
        async move {
            assert!(starts > 1, "the first run fails");
            while let Ok(permit) = work.acquire().await {
                jobs::round(async { permit.forget() }).await;
            }
        }
    });
    let job = || services.cell.jobs.reports().remove(0);
    wait_until("the panic", || job().panics == 1).await;
    assert_eq!(judge(&services).await, (2, vec!["job-failed".to_owned()]));
    wait_until("the restart", || job().state == JobState::Recovering).await;
    assert_eq!(judge(&services).await.0, 2, "a restart proves nothing yet");

    work.add_permits(1);
    wait_until("a round", || job().last_run.is_some()).await;
    assert_eq!(judge(&services).await, (0, vec![]));
    let status = services.health.current_status();
    let error = status.jobs[0].last_error.as_deref();
    assert_eq!(error, Some("panic: the first run fails"));
    let page = services.health.metrics(0, 0).await.unwrap();
    for line in [
        r#"cellfs_job_panics_total{name="fragile"} 1"#,
        r#"cellfs_job_state{name="fragile",state="idle"} 1"#,
        r#"cellfs_job_state{name="fragile",state="restarting"} 0"#,
    ] {
        assert!(
            page.lines().any(|shown| shown == line),
            "{line} is not in {page}"
        );
    }
}

#[tokio::test]
async fn the_worst_reason_comes_first() {
    let services = TestServices::new().await;
    services
        .cell
        .members
        .require_peers()
        .unwrap()
        .set_paused(true);
    assert_eq!(judge(&services).await, (1, vec!["paused".to_owned()]));
    let failure = ("broken".parse().unwrap(), "cannot be opened".to_owned());
    services.cell.volumes.open_failures().extend([failure]);
    let (color, codes) = judge(&services).await;
    assert_eq!((color, codes.join(" ").as_str()), (2, "writes-fail paused"));
}

async fn leave(services: &TestServices, force: bool) -> CommandResult<()> {
    let commands = Arc::new(services.command_table());
    commands.call(LeaveCommand { force }).await
}

#[tokio::test]
async fn the_last_member_stays_and_keeps_taking_writes() {
    let services = TestServices::new().await;
    let refusal = leave(&services, false).await.unwrap_err();
    assert!(refusal.hint.unwrap().contains("--force"));
    assert!(services.cell.members.takes_writes() && !services.cell.roles.is_going());
    assert!(!services.cell.stop.is_cancelled());
}

#[tokio::test]
async fn a_forced_leave_refuses_writes_and_stops_the_node() {
    let services = TestServices::new().await;
    leave(&services, true).await.unwrap();
    assert!(!services.cell.members.takes_writes() && services.cell.stop.is_cancelled());
}

#[tokio::test]
async fn a_start_removes_the_exports_that_clients_have_left() {
    let services = TestServices::new().await;
    let dir = services.cell.options.state.join("tmp/export");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("old version"), "secret").unwrap();
    services.history.clear_scratch();
    assert!(!dir.exists());
}

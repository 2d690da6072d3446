//! Tests of the conditions for leaving the cell.

use super::leave::leave;
use crate::services::test_kit::TestServices;

#[tokio::test]
async fn the_last_member_stays_and_keeps_taking_writes() {
    let services = TestServices::new().await;
    let refusal = leave(&services.handover, false).await.unwrap_err();
    assert!(refusal.hint.unwrap().contains("--force"));
    assert!(services.members.takes_writes() && !services.roles.is_going());
    assert!(!services.stop.is_cancelled());
}

#[tokio::test]
async fn a_forced_leave_refuses_writes_and_stops_the_node() {
    let services = TestServices::new().await;
    leave(&services.handover, true).await.unwrap();
    assert!(!services.members.takes_writes() && services.stop.is_cancelled());
}

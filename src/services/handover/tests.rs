//! Tests of the conditions for leaving the cell.

use super::rules::PassEnd;
use crate::test_kit::TestServices;

#[tokio::test]
async fn the_last_member_stays_and_keeps_taking_writes() {
    let services = TestServices::new().await;
    let refusal = services.handover.leaving.leave(false).await.unwrap_err();
    assert!(refusal.hint.unwrap().contains("--force"));
    assert!(services.cell.members.takes_writes() && !services.cell.roles.is_going());
    assert!(!services.cell.stop.is_cancelled());
}

#[tokio::test]
async fn a_forced_leave_refuses_writes_and_stops_the_node() {
    let services = TestServices::new().await;
    services.handover.leaving.leave(true).await.unwrap();
    assert!(!services.cell.members.takes_writes() && services.cell.stop.is_cancelled());
}

#[test]
fn a_pass_is_complete_only_if_it_found_nothing_and_met_no_obstacle() {
    assert_eq!(PassEnd::judge(0, false, []), PassEnd::Complete);
    assert_eq!(PassEnd::judge(3, true, []), PassEnd::Cleared);
    assert_eq!(PassEnd::judge(3, true, [false]), PassEnd::Advanced);
    assert_eq!(PassEnd::judge(0, false, [true, true]), PassEnd::Delayed);
    assert_eq!(PassEnd::judge(3, false, [true, false]), PassEnd::Refused);
}

//! Tests of who may write, and of the names of members.

use cellfs_base::id::NodeId;

use super::find_member;
use crate::test_kit::TestCellServices;

#[tokio::test]
async fn a_node_that_leaves_or_is_read_only_takes_no_writes() {
    let services = TestCellServices::new().await;
    assert!(services.members.takes_writes() && services.members.require_writer().is_ok());
    services.members.set_leaving(true);
    assert!(!services.members.takes_writes());

    let services = TestCellServices::read_only().await;
    assert!(!services.members.takes_writes() && services.members.require_writer().is_err());
    assert!(services.settings.set("any", Some(vec![1])).await.is_err());
}

#[tokio::test]
async fn a_member_is_found_by_its_name_or_by_four_digits_of_its_id() {
    let services = TestCellServices::new().await;
    let members = &services.members;
    let id = services.members.id();
    let find = |text: &str| find_member(members.require_peers().unwrap(), text).ok();
    let digits = id.to_string();
    assert_eq!([find("only"), find(&digits[..4])], [Some(id); 2]);
    assert_eq!([find("onl"), find(&digits[..3])], [None; 2]);
    let stranger = NodeId([7; 32]);
    assert_eq!(members.name_of(stranger), stranger.short());
    assert!(!members.may_write(stranger));
}

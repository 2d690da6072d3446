//! Tests of the choice of a volume's hosts, and of shares.

use cellfs_base::config::KeepPolicy;

use super::COPIES_SETTING;
use super::hosts::SETTING_PREFIX;
use crate::test_kit::TestCellServices;

#[tokio::test]
async fn a_tag_makes_a_node_a_host_and_a_private_volume_stays_closed_without_it() {
    let services = TestCellServices::new().await;
    let roles = &services.roles;
    let id = services.members.id();
    let volume = "video".parse().unwrap();
    assert!(roles.hosts_volume(id, &volume), "all nodes by default");
    let hosts = roles.parse_hosts(&["tag:ssd".to_owned()], true).unwrap();
    let key = format!("{SETTING_PREFIX}video");
    let value = serde_json::to_vec(&hosts);
    services.settings.set(&key, value.ok()).await.unwrap();
    assert!(!roles.hosts_volume(id, &volume));
    let refusal = services.volumes.open(&volume).err().unwrap();
    assert!(refusal.what.contains("may be mounted only"), "{refusal}");
    roles.tags.set(vec!["ssd".to_owned()]).unwrap();
    assert_eq!(roles.host_names(&volume), Some(vec!["only".to_owned()]));
}

#[tokio::test]
async fn a_share_is_everything_until_the_cell_has_a_number() {
    let services = TestCellServices::new().await;
    assert_eq!(services.roles.shown_keep_policy(), KeepPolicy::All);
    let two = Some(b"2".to_vec());
    services.settings.set(COPIES_SETTING, two).await.unwrap();
    assert_eq!(services.roles.shown_keep_policy(), KeepPolicy::Share);
}

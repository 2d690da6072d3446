//! Tests of the choice of a volume's hosts, and of drains.

use cellfs_base::config::KeepPolicy;

use super::hosts::SETTING_PREFIX;
use super::{COPIES_SETTING, node_setting};
use crate::test_kit::TestServices;

#[tokio::test]
async fn a_tag_makes_a_node_a_host_and_a_private_volume_stays_closed_without_it() {
    let services = TestServices::new().await;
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
    assert!(refusal.what.contains("private"), "{refusal}");
    roles.tags.set(vec!["ssd".to_owned()]).unwrap();
    assert_eq!(roles.host_names(&volume), Some(vec!["only".to_owned()]));
}

#[tokio::test]
async fn the_drain_of_an_earlier_membership_does_not_count() {
    let services = TestServices::new().await;
    let roles = &services.roles;
    let id = services.members.id();
    let key = node_setting("draining", id);
    services
        .settings
        .set(&key, Some(b"1".to_vec()))
        .await
        .unwrap();
    assert!(!roles.is_going());
    let mark = roles.drain_mark(id).map(String::into_bytes);
    services.settings.set(&key, mark).await.unwrap();
    assert!(roles.is_going());
    let basis = services.keep.keep_basis(&services.options.volume);
    assert_eq!(basis.keep, KeepPolicy::None);
}

#[tokio::test]
async fn a_share_is_everything_until_the_cell_has_a_number() {
    let services = TestServices::new().await;
    assert_eq!(services.roles.shown_keep_policy(), KeepPolicy::All);
    let two = Some(b"2".to_vec());
    services.settings.set(COPIES_SETTING, two).await.unwrap();
    assert_eq!(services.roles.shown_keep_policy(), KeepPolicy::Share);
}

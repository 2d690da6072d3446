//! Tests every kind of setting with a writer's key, and the convergence after a revocation.

use std::collections::HashSet;

use cellfs_network::peers::NodeKey;
use cellfs_network::replicated_set::ReplicatedSet;
use proptest::prelude::*;

use super::*;
use crate::settings::map::CellSettings;

const CELL: NodeId = NodeId([9; 32]);

fn key(seed: u8) -> NodeKey {
    NodeKey::from_seed([seed; 32])
}

fn everything(settings: &CellSettings) -> Vec<SettingEntry> {
    settings.missing_from(&HashSet::new())
}

#[test]
fn a_writer_can_sign_only_the_listed_settings() {
    let [admin, writer, stranger] = [1, 2, 3].map(key);
    let standings = [(&admin, MemberRole::Admin), (&writer, MemberRole::Writer)];
    let authors = SettingAuthors::new(
        standings
            .map(|(key, role)| (key.node(), SignerStanding::Member(role)))
            .into(),
    );
    let is_accepted = |name: &str, value: Option<&[u8]>, signer: &NodeKey, sender: &NodeKey| {
        let mut signed = CellSettings::new(CELL);
        signed
            .set(name, value.map(<[u8]>::to_vec), signer, 1)
            .unwrap();
        let mut receiver = CellSettings::new(CELL);
        receiver.merge(everything(&signed), sender.node(), &authors);
        receiver.has_entry(name)
    };

    let own = writer.node();
    let other = admin.node();
    let suffixes = [
        String::new(),
        own.to_string(),
        other.to_string(),
        format!("v/{own}"),
        format!("v/{other}"),
        format!("{own}/1"),
        format!("{other}/1"),
    ];
    for (prefix, kind) in PREFIXES {
        for suffix in &suffixes {
            for value in [None, Some(&b""[..]), Some(b"1")] {
                // A new kind of setting does not compile until it is listed here.
                let is_permitted = match kind {
                    SettingKind::Facts | SettingKind::Drain => *suffix == suffixes[1],
                    SettingKind::DeletedVolume
                    | SettingKind::LinkUploads
                    | SettingKind::LinkTarget => *suffix == suffixes[3],
                    SettingKind::Restore => *suffix == suffixes[5],
                    SettingKind::Volume => value == Some(b""),
                    SettingKind::Copies
                    | SettingKind::HealAfter
                    | SettingKind::Weight
                    | SettingKind::Zone
                    | SettingKind::VolumeName
                    | SettingKind::Hosts
                    | SettingKind::Limits
                    | SettingKind::RemovedVolume
                    | SettingKind::Retention
                    | SettingKind::Token
                    | SettingKind::SshKey
                    | SettingKind::Mirror
                    | SettingKind::Ordering => false,
                };
                let name = format!("{prefix}{suffix}");
                for sender in [&writer, &admin] {
                    assert_eq!(
                        is_accepted(&name, value, &writer, sender),
                        is_permitted,
                        "{name} = {value:?}"
                    );
                    assert!(!is_accepted(&name, value, &stranger, sender), "{name}");
                }
                assert!(is_accepted(&name, value, &admin, &writer), "{name}");
            }
        }
    }
    assert!(!is_accepted(
        "of-a-later-release",
        Some(b""),
        &writer,
        &writer
    ));
}

const KEYS: [&str; 4] = [
    "retention/cell",
    "hosts/photos",
    "removed-volumes/photos",
    "token/anna",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// A change of the thief is (key, whether it deletes, clock).
    #[test]
    fn the_later_settings_of_a_forgotten_node_give_way_to_the_earlier_values(
        earlier in proptest::collection::vec(any::<Option<bool>>(), KEYS.len()),
        changes in proptest::collection::vec(
            (0..KEYS.len(), any::<bool>(), prop_oneof![Just(0), Just(1 << 41), Just(u64::MAX - 1), Just(u64::MAX)]),
            1..8,
        ),
    ) {
        let [server_key, thief_key, desktop_key] = [1, 2, 3].map(key);
        let mut server = CellSettings::new(CELL);
        for (name, is_of_thief) in KEYS.iter().zip(earlier) {
            if let Some(is_of_thief) = is_of_thief {
                let signer = if is_of_thief { &thief_key } else { &server_key };
                server.set(name, Some(b"earlier".to_vec()), signer, 5).unwrap();
            }
        }
        let before = server.clone();
        let known = KnownActs::new(server.entries("").map(SettingEntry::fingerprint), std::iter::empty(), 0);
        let admin = SignerStanding::Member(MemberRole::Admin);
        let forgotten = SignerStanding::Forgotten { role: MemberRole::Admin, notes: vec![known.to_note()] };
        let standings = [(server_key.node(), admin.clone()), (desktop_key.node(), admin), (thief_key.node(), forgotten)];
        let authors = SettingAuthors::new(standings.into());

        // The desktop has taken everything from the thief before it hears of the revocation.
        let mut desktop = server.clone();
        for (index, deletes, clock) in changes {
            let _perhaps_the_last_version = desktop.set(KEYS[index], (!deletes).then(|| b"later".to_vec()), &thief_key, clock);
        }
        let has_revoked = desktop.has_entry("token/anna") && desktop.get("token/anna") != before.get("token/anna");

        for _ in 0..2 {
            for void in server.merge(everything(&desktop), desktop_key.node(), &authors).void {
                server.overrule(&void, &server_key, 10).unwrap();
            }
            desktop.drop_void(&authors);
            desktop.merge(everything(&server), server_key.node(), &authors);
        }

        prop_assert_eq!(everything(&server), everything(&desktop));
        for name in &KEYS[..3] {
            prop_assert_eq!(server.get(name), before.get(name));
            prop_assert!(server.set(name, Some(Vec::new()), &server_key, 20).is_ok());
        }
        prop_assert!(server.get("token/anna") != Some(b"later"));
        prop_assert!(has_revoked || server.get("token/anna") == before.get("token/anna"));
    }
}

//! Tests convergence under wrong clocks, the admission of entries, and the limits.

use std::collections::HashSet;

use cellfs_network::peers::{MemberRole, SignerStanding};
use proptest::prelude::*;

use super::*;

const CELL: NodeId = NodeId([9; 32]);

fn key(node: usize) -> NodeKey {
    NodeKey::from_seed([u8::try_from(node).unwrap(); 32])
}

fn administrators() -> SettingAuthors {
    let standing = |node| (key(node).node(), SignerStanding::Member(MemberRole::Admin));
    SettingAuthors::new((0..3).map(standing).collect())
}

fn everything(settings: &CellSettings) -> Vec<SettingEntry> {
    settings.missing_from(&HashSet::new())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// A step is (node, action, key or peer, clock). Every value is written once.
    #[test]
    fn nodes_converge_and_a_replaced_value_never_returns(
        steps in proptest::collection::vec((0..3_usize, 0..4_u8, 0..3_usize, 0..9_u64), 1..40),
    ) {
        let mut nodes = vec![CellSettings::new(CELL); 3];
        let mut replaced = vec![HashSet::new(); 3];
        let final_exchange = [(0, 1), (1, 2), (2, 1), (1, 0)].map(|(from, to)| (from, 3, to, 0));
        for (serial, (node, action, target, clock)) in
            (0_u8..).zip(steps.into_iter().chain(final_exchange))
        {
            let before = nodes.clone();
            if action < 2 {
                let name = target.to_string();
                let value = (action == 0).then(|| vec![serial]);
                nodes[node].set(&name, value.clone(), &key(node), clock).unwrap();
                prop_assert_eq!(nodes[node].get(&name), value.as_deref());
            } else {
                let missing = nodes[node].missing_from(&nodes[target].ids().into_iter().collect());
                prop_assert_eq!(nodes[target].merge(missing, key(node).node(), &administrators()).refused, 0);
                let known = replaced[node].clone();
                replaced[target].extend(known);
                nodes[target] = CellSettings::decode(&nodes[target].encode(), CELL).unwrap();
            }
            for ((old, new), replaced) in before.iter().zip(&nodes).zip(&mut replaced) {
                let gone = old.list("").filter(|(name, value)| new.get(name) != Some(value));
                replaced.extend(gone.map(|(_, value)| value[0]));
                prop_assert!(new.list("").all(|(_, value)| !replaced.contains(&value[0])));
            }
        }
        for node in &nodes {
            prop_assert_eq!(everything(node), everything(&nodes[0]));
            prop_assert_eq!((node.digest(), node.bytes), (nodes[0].digest(), nodes[0].bytes));
        }
    }
}

#[test]
fn an_entry_needs_a_signature_and_an_administrator() {
    let writer = key(1);
    let reader = key(2);
    let standings = [
        (writer.node(), SignerStanding::Member(MemberRole::Admin)),
        (reader.node(), SignerStanding::Member(MemberRole::Reader)),
        (key(3).node(), SignerStanding::Left(MemberRole::Admin)),
    ];
    let authors = SettingAuthors::new(standings.into());
    let signed = |cell, author| {
        let mut settings = CellSettings::new(cell);
        settings.set("a/b", Some(vec![1]), author, 0).unwrap();
        everything(&settings)
    };
    let mut altered = signed(CELL, &writer);
    altered[0].value = None;
    for (entries, sender, refused) in [
        (signed(CELL, &writer), &reader, 0),
        (signed(CELL, &reader), &reader, 1),
        (signed(CELL, &key(3)), &reader, 1),
        (signed(CELL, &key(3)), &writer, 0),
        (signed(writer.node(), &writer), &writer, 1),
        (signed(CELL, &key(4)), &writer, 1),
        (altered, &writer, 1),
    ] {
        let mut settings = CellSettings::new(CELL);
        assert_eq!(
            settings.merge(entries, sender.node(), &authors).refused,
            refused
        );
        assert_eq!(settings.list("a/").count(), 1 - refused);
    }
}

#[test]
fn deletion_works_at_every_limit_and_damage_is_noticed() {
    let mut settings = CellSettings::new(CELL);
    let signer = key(1);
    let mut set = |name: &str, len: Option<usize>, clock| {
        settings.set(name, len.map(|len| vec![0; len]), &signer, clock)
    };
    let too_long = set("long", Some(VALUE_BYTES_MAX + 1), 0);
    assert_eq!(too_long, Err(SettingsError::TooLong));
    set("last", Some(1), u64::MAX).unwrap();
    assert_eq!(set("last", Some(1), 0), Err(SettingsError::LastVersion));
    let full = (0..).find_map(|n: u32| set(&n.to_string(), Some(VALUE_BYTES_MAX), 0).err());
    assert_eq!(full, Some(SettingsError::Full));
    let mut stale = settings.clone();
    for name in ["0", "last"] {
        settings.set(name, None, &signer, 0).unwrap();
    }
    stale.merge(everything(&settings), signer.node(), &administrators());
    assert_eq!((stale.get("0"), stale.get("last")), (None, None));

    let mut bytes = settings.encode();
    let of_other_cell = CellSettings::decode(&bytes, signer.node()).unwrap();
    assert_eq!(of_other_cell.ids().len(), 0);
    bytes[100] ^= 1;
    assert!(CellSettings::decode(&bytes, CELL).is_err());
}

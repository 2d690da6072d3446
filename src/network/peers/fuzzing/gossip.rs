//! Fuzzes the deltas of gossiped state: those of chitchat, and those of a large cell.

use cellfs_base::id::NodeId;
use cellfs_gossip::table::{DeltaEffect, StateTable};
use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};

use super::handshake::{encode_frame, read_frame, sample_addrs};
use crate::peers::spreading::gossip::TableMember;
use crate::peers::spreading::large_cell::LargeCellMessage;

/// Checks a message of chitchat.
pub fn check_chitchat(mut bytes: &[u8]) -> bool {
    ChitchatMessage::deserialize(&mut bytes).is_ok()
}

/// Returns an answer with a digest and a delta. chitchat offers no way to build a delta.
pub fn chitchat_seeds() -> Vec<Vec<u8>> {
    let node = ChitchatId::new("node".to_owned(), 1, sample_addrs()[0]).serialize_to_vec();
    let text = "key".to_owned().serialize_to_vec();
    let [zero, one] = [0, 1].map(u64::to_le_bytes);
    let digest = [&[1, 0][..], &node, &one, &zero, &one].concat();
    let begin_node = [&[0][..], &node, &zero, &zero].concat();
    let set_key = [&[1][..], &text, &text, &one, &[0]].concat();
    let len = u16::try_from(begin_node.len() + set_key.len()).expect("a short block");
    let delta = [&[2][..], &len.to_le_bytes(), &begin_node, &set_key, &[0]].concat();

    // The magic number and the version, and then the kind `SynAck`.
    let head = &ChitchatMessage::BadCluster.serialize_to_vec()[..3];
    vec![[head, &[1], &digest, &delta].concat()]
}

fn make_table(byte: u8) -> StateTable<TableMember> {
    let node = NodeId([byte; 32]);
    let mut table = StateTable::new(TableMember { node }, 1);
    table.update(table.own_key(), |own| {
        own.state.write("key", Some("value"));
    });
    table
}

/// Checks a sequence of messages of a large cell, each in a frame. Accepts a sequence that adds a member.
pub fn check_table(mut bytes: &[u8]) -> bool {
    let mut table = make_table(1);
    while let Some(message) = read_frame(&mut bytes, 64 << 10) {
        match message {
            LargeCellMessage::Summary(summary) => _ = table.answer_summary(&summary),
            LargeCellMessage::Digest(digest) => _ = table.answer_digest(&digest),
            LargeCellMessage::Deltas(batch) => {
                for delta in &batch.deltas {
                    table.apply(delta);
                    assert!(!matches!(table.apply(delta), DeltaEffect::Added));
                }
                table.answer_wanted(&batch.wanted);
            }
        }
    }

    assert!(table.own().state.iter().eq([("key", "value")]));
    table.records().count() > 1
}

/// Returns two exchanges with a peer, which changes its state in between.
pub fn table_seeds() -> Vec<Vec<u8>> {
    let mut ours = make_table(1);
    let mut theirs = make_table(2);
    let mut seed = Vec::new();
    for _ in 0..2 {
        let summary = theirs.summary();
        let digest = ours.answer_summary(&summary).expect("the tables differ");
        let batch = theirs.answer_digest(&digest);
        for delta in &batch.deltas {
            ours.apply(delta);
        }
        seed.extend(encode_frame(&LargeCellMessage::Summary(summary)));
        seed.extend(encode_frame(&LargeCellMessage::Deltas(batch)));
        seed.extend(encode_frame(&LargeCellMessage::Digest(digest)));
        theirs.update(theirs.own_key(), |own| {
            own.state.write("key", None);
        });
    }
    vec![seed]
}

//! Tests of the job that drives the replication.

use std::sync::Arc;

use cellfs_base::path::VolumePath;
use cellfs_network::peers::PeerEvent;
use cellfs_network::test_kit::wait_until;
use cellfs_volume::fs::by_path::{self, EditRequest, NewContent, PathChange, PathEdit};
use tokio::sync::{Mutex, mpsc};

use super::driver::{self, ReplicatorInputs};
use super::{GOSSIP_KEY, decode_gossiped_heads};
use crate::blocking::Blocking;
use crate::test_kit::TestServices;

#[tokio::test]
async fn after_a_panic_the_job_announces_what_was_committed_meanwhile() {
    let mut services = TestServices::new().await;
    let (cause_panic, events) = mpsc::channel(1);
    let inputs = Arc::new(Mutex::new(ReplicatorInputs {
        messages: services.replicator_queue.take().unwrap(),
        events,
        observe: Box::new(|_| panic!("a bug in an observer")),
        has_run: false,
    }));
    let run = move |it| driver::run(it, inputs.clone());
    services
        .jobs
        .spawn_for("replication", &services.replication, run);
    let commit = async |name: &str| {
        let change = PathChange {
            path: VolumePath::new(name.as_bytes()).unwrap(),
            edit: PathEdit::Write(Default::default()),
            conditions: Default::default(),
        };
        let request = EditRequest {
            changes: vec![(change, NewContent::Bytes(b"text".to_vec()))],
            author: "test".to_owned(),
            is_confined: false,
        };
        let head = services.volumes.blocking(|volumes| {
            let volume = volumes.open(&"cell".parse().unwrap())?;
            Ok(by_path::edit(&volume, request).unwrap().view.heads[0].id)
        });
        head.await.unwrap()
    };
    let gossips = |head| {
        let peers = services.members.require_peers().unwrap();
        let value = peers.own_state(&format!("{GOSSIP_KEY}cell"));
        let heads = decode_gossiped_heads(&value.unwrap_or_default());
        heads.iter().map(|head| head.id).eq([head])
    };
    let before = commit("before").await;
    wait_until("the first head", || gossips(before)).await;

    let node = services.members.id();
    cause_panic.send(PeerEvent::Down { node }).await.unwrap();
    let job = || services.jobs.reports().remove(0);
    wait_until("the panic", || job().panics == 1).await;
    let meanwhile = commit("meanwhile").await;
    wait_until("the second head", || gossips(meanwhile)).await;
    assert!(!job().state.is_failing());
}

//! Tests of the job that drives the replication.

use std::sync::Arc;

use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_network::peers::PeerEvent;
use cellfs_network::test_kit::wait_until;
use cellfs_volume::fs::by_path::{self, EditRequest, NewContent, PathChange, PathEdit};
use tokio::sync::{Mutex, mpsc};

use super::driver::{self, ReplicatorInputs};
use super::{GOSSIP_KEY, ReplicatorMessage, decode_gossiped_heads};
use crate::test_kit::TestReplicaServices;

#[tokio::test]
async fn after_a_panic_the_job_announces_what_was_committed_meanwhile() {
    let mut services = TestReplicaServices::new().await;
    let (cause_panic, events) = mpsc::channel(1);
    let inputs = Arc::new(Mutex::new(ReplicatorInputs {
        messages: services.replicator_queue.take().unwrap(),
        events,
        observe: Box::new(|_| panic!("a bug in an observer")),
        has_run: false,
    }));
    let run = move |service| driver::run(service, inputs.clone());
    services
        .cell
        .jobs
        .spawn_for("replication", &services.replicas.replication, run);

    let volume = services.cell.open_volume();
    let opened = ReplicatorMessage::Opened(volume.name().clone(), Vec::new());
    services
        .replicas
        .replication
        .queue
        .send(opened)
        .await
        .unwrap();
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
        let head = services
            .replicas
            .replication
            .blocking_with(&volume, |replication, volume| {
                let head = by_path::edit(volume, request).unwrap().view.heads[0].clone();
                let id = head.id;
                replication.send(ReplicatorMessage::Committed(
                    volume.name().clone(),
                    head,
                    None,
                ));
                Ok(id)
            });
        head.await.unwrap()
    };
    let gossips = |head| {
        let peers = services.cell.members.require_peers().unwrap();
        let value = peers.own_state(&format!("{GOSSIP_KEY}cell"));
        let heads = decode_gossiped_heads(&value.unwrap_or_default());
        heads.iter().map(|head| head.id).eq([head])
    };
    let before = commit("before").await;
    wait_until("the first head", || gossips(before)).await;

    let node = services.cell.members.id();
    cause_panic.send(PeerEvent::Down { node }).await.unwrap();
    let job = || services.cell.jobs.reports().remove(0);
    wait_until("the panic", || job().panics == 1).await;
    let meanwhile = commit("meanwhile").await;
    wait_until("the second head", || gossips(meanwhile)).await;
    assert!(!job().state.is_failing());
}

//! Has the voters accept a volume's proposal: first a majority stores the proposal, then the log names its commit.
//!
//! Commits made during a round share the next round. Invariant: a proposal is admitted only after the log has accepted
//! the proposal under the fencing numbers of all its leases. Tasks: one for each volume.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::backoff::Backoff;
use cellfs_base::clock;
use cellfs_cell::blocking::Blocking;
use cellfs_model::lease::registers::{LeaseCommand, LeaseOutcome};
use cellfs_network::replicator::exchange::oid_to_bytes;
use cellfs_volume::Volume;
use tokio::time::{sleep, timeout};

use super::commits::CommitCourier;
use super::group::{GroupResult, MALFORMED};
use super::wire::StoreRequest;

const RETRIES: Backoff = Backoff::from_millis(100, 600);
/// A voter that fails at once, as during a restart, is asked again for this long before programs see the failure.
const FAILURE_PATIENCE: Duration = Duration::from_secs(5);
/// A round that waits for a lease is tried again after this long, even if nothing has changed.
const LEASE_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn run(courier: Arc<CommitCourier>, volume: Arc<Volume>) {
    let board = volume.ordered.board();
    let mut failing_since = None;
    let mut pause = Duration::ZERO;
    loop {
        let mut stirred = pin!(board.stirred.notified());
        stirred.as_mut().enable();
        if !volume.ordered.has_proposal() {
            failing_since = None;
            stirred.await;
            continue;
        }
        let began = clock::since_boot();
        match propose(&courier, &volume).await {
            Ok(true) => failing_since = None,
            Ok(false) => drop(timeout(LEASE_PAUSE, stirred).await),
            Err(why) => {
                pause = failing_since.map_or(RETRIES.first, |_| RETRIES.next(pause));
                let failing_for = clock::since_boot() - *failing_since.get_or_insert(began);
                if failing_for >= FAILURE_PATIENCE {
                    board.report_unconfirmed(why);
                }
                sleep(pause).await;
            }
        }
    }
}

/// Runs one round. Returns `false` if a keeper has to get a lease back first.
async fn propose(courier: &Arc<CommitCourier>, volume: &Arc<Volume>) -> GroupResult<bool> {
    let board = volume.ordered.board();
    let group = &courier.group;
    let snapshot = courier.blocking_with(volume, |_, volume| {
        Ok((
            volume.ordered.snapshot()?,
            volume.ordered.has_lost_answers(),
        ))
    });
    let (Some(snapshot), false) = snapshot.await.map_err(|error| error.what)? else {
        return Ok(false);
    };
    let Some(leases) = board.fences_for(&snapshot.leases, snapshot.withdrawals) else {
        return Ok(false);
    };
    let mut commit = None;
    if let Some(head) = snapshot.head {
        let config = group.config().ok_or("the directory is no longer ordered")?;
        let request = StoreRequest {
            volume: volume.name().clone(),
            base: snapshot.base,
            heads: vec![head],
            packs: snapshot
                .packs
                .into_iter()
                .map(|(head, pack)| (head, pack.into()))
                .collect(),
            large: snapshot.large.iter().map(oid_to_bytes).collect(),
        };
        let stored = courier.store_on(&group.voters(&config), request).await;
        commit = Some((
            head,
            stored.map_err(|why| group.describe_absence(&config).unwrap_or(why))?,
        ));
    }

    let asked_at = clock::since_boot();
    let answers = snapshot.answers;
    let accept = LeaseCommand::Accept {
        leases: leases.clone(),
        commit,
        answers: answers.clone(),
    };
    match group.write(accept).await? {
        LeaseOutcome::Done => {
            for (lease, fence) in leases {
                board.update(lease, |tenure, _| tenure.renew(fence, asked_at));
            }
            courier
                .admit(volume, snapshot.head.as_slice())
                .await
                .map_err(|error| error.what)?;
            board.remove_answers(&answers);
        }
        LeaseOutcome::Stale(lost) => {
            for (lease, fence) in leases.into_iter().filter(|(lease, _)| lost.contains(lease)) {
                board.update(lease, |tenure, _| tenure.lose(fence));
            }
        }
        // The answer has named the new voters.
        LeaseOutcome::TooFewCopies => {}
        _ => return Err(MALFORMED.to_owned()),
    }
    Ok(true)
}

//! Writes in ordered directories: under the lease, accepted by the voters, and at most once for an id.
//!
//! Invariant: no answer, not even a refusal, rests on a state that the voters have not confirmed during
//! the request. Threads: any that may block.

use std::time::Duration;

use cellfs_base::access::AccessGrant;
use cellfs_base::consistency::ConsistencyDemand;
use cellfs_base::id::{LeaseId, VolumeName};
use cellfs_base::sync::read_lock;
use cellfs_model::lease::registers::StoredAnswer;
use cellfs_volume::Volume;
use cellfs_volume::fs::by_path::PathChange;
use cellfs_volume::fs::history_tip;
use cellfs_volume::ordered::CommitMode;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::error::{FilesError, FilesResult};
use super::operation::{WriteReceipt, WrittenEntry};
use super::store::{FilesStore, LocalWrite};
use super::upload::ReceivedBody;

/// A dead holder's lease ends after this long, whatever timeout the client gives.
const PATIENCE_MIN: Duration = Duration::from_secs(20);

/// The voters get the tags of at most this many changes. A long entry of their log would hold up all directories.
const STORED_TAGS_MAX: usize = 100;

/// The text of a [`StoredAnswer`]. The first two forms are those of a `Result`.
#[derive(Debug, Serialize, Deserialize)]
enum StoredOutcome<Receipt, Refusal> {
    Ok(Receipt),
    Err(Refusal),
    /// The receipt of a long batch, whose tags follow from the version.
    Brief {
        version: Option<String>,
        /// For each eight changes, a bit for each change that has created its path.
        created: Vec<u8>,
    },
}

impl<'a> StoredOutcome<&'a WriteReceipt, &'a FilesError> {
    fn of(answer: Result<&'a WriteReceipt, &'a FilesError>) -> Self {
        let to_byte = |entries: &[WrittenEntry]| {
            let bits = entries.iter().rev().map(|entry| u8::from(entry.is_created));
            bits.fold(0, |byte, bit| byte << 1 | bit)
        };
        match answer {
            Ok(receipt) if receipt.entries.len() > STORED_TAGS_MAX => Self::Brief {
                version: receipt.version.clone(),
                created: receipt.entries.chunks(8).map(to_byte).collect(),
            },
            Ok(receipt) => Self::Ok(receipt),
            Err(refusal) => Self::Err(refusal),
        }
    }
}

/// The changes of one request, with their content.
pub(super) type PathChangeBatch = Vec<(PathChange, ReceivedBody)>;

fn short_hash(hasher: &blake3::Hasher) -> [u8; 16] {
    let mut hash = [0; 16];
    hasher.finalize_xof().fill(&mut hash);
    hash
}

/// Returns an answer without its text. Ids of different tokens never collide.
fn identify(
    lease: LeaseId,
    client: &str,
    id: &str,
    batch: &PathChangeBatch,
) -> FilesResult<StoredAnswer> {
    let key = short_hash(
        blake3::Hasher::new()
            .update(client.as_bytes())
            .update(&[0])
            .update(id.as_bytes()),
    );
    let mut request = blake3::Hasher::new();
    for (change, body) in batch {
        request.update(&serde_json::to_vec(&(change, body.size())).map_err(FilesError::failed)?);
        match body {
            ReceivedBody::Buffered(bytes) => request.update(bytes),
            ReceivedBody::Spooled(path, _) | ReceivedBody::Chunked(path, _) => {
                request.update_reader(std::fs::File::open(path)?)?
            }
        };
    }
    Ok(StoredAnswer {
        lease,
        key,
        fingerprint: short_hash(&request),
        text: String::new(),
    })
}

/// Returns the answer that a repetition gets, unless the request has failed without being judged.
fn answer_of(done: &FilesResult<LocalWrite>) -> Option<Result<&WriteReceipt, &FilesError>> {
    match done {
        Ok(LocalWrite {
            missing: Some(refusal),
            ..
        })
        | Err(refusal @ FilesError::Path(_)) => Some(Err(refusal)),
        Ok(done) => Some(Ok(&done.receipt)),
        Err(_) => None,
    }
}

impl FilesStore {
    pub(super) fn commit_ordered(
        &self,
        grant: &AccessGrant,
        name: &VolumeName,
        demand: ConsistencyDemand,
        batch: PathChangeBatch,
        request_id: Option<String>,
        mode: CommitMode,
    ) -> FilesResult<LocalWrite> {
        let volume = self.volume(name)?;
        let leases = Vec::from_iter(mode.leases());
        let board = volume.ordered.board();
        let identified = leases
            .first()
            .zip(request_id)
            .map(|(lease, id)| identify(*lease, &grant.name, &id, &batch));
        let mut answer = identified.transpose()?;
        let _claim = answer
            .as_ref()
            .map(|answer| board.claim_request(answer.key))
            .transpose()?;
        let access = volume
            .ordered
            .enter(mode, demand.timeout.max(PATIENCE_MIN))?;
        let withdrawals = access.withdrawals;
        if let Some(request) = &answer
            && let Some(first) = self.find_first_answer(&volume, request, withdrawals)?
        {
            return self.repeat_answer(&volume, request, &first, &batch);
        }

        let (done, has_answer) = {
            let _together = read_lock(&board.answering);
            let done = self.commit(grant, name, batch, demand.level, access.mode.clone());
            let text = answer_of(&done)
                .and_then(|answer| serde_json::to_string(&StoredOutcome::of(answer)).ok());
            let stored = answer
                .take()
                .zip(text)
                .map(|(request, text)| StoredAnswer { text, ..request });
            (
                done,
                stored.map(|answer| board.add_answer(answer)).is_some(),
            )
        };
        drop(access);
        if answer_of(&done).is_some() {
            board.await_voters(withdrawals)?;
        }

        // Without a commit or an answer, the voters have not yet said that this node is still the holder.
        let has_committed = done.as_ref().is_ok_and(|done| done.has_committed);
        if answer_of(&done).is_some() && !has_committed && !has_answer {
            Handle::current().block_on(self.ordering.confirm_holding(leases))?;
        }
        done
    }

    fn find_first_answer(
        &self,
        volume: &Volume,
        request: &StoredAnswer,
        withdrawals: u64,
    ) -> FilesResult<Option<StoredAnswer>> {
        let board = volume.ordered.board();
        if board
            .answers()
            .iter()
            .any(|answer| answer.key == request.key)
        {
            board.await_voters(withdrawals)?;
        }
        Ok(Handle::current().block_on(self.ordering.find_answer(request.lease, request.key))?)
    }

    fn repeat_answer(
        &self,
        volume: &Volume,
        request: &StoredAnswer,
        first: &StoredAnswer,
        batch: &PathChangeBatch,
    ) -> FilesResult<LocalWrite> {
        if first.fingerprint != request.fingerprint {
            return Err(FilesError::ReusedRequestId);
        }
        let outcome: StoredOutcome<WriteReceipt, FilesError> =
            serde_json::from_str(&first.text).map_err(FilesError::failed)?;
        let receipt = match outcome {
            StoredOutcome::Ok(receipt) => receipt,
            StoredOutcome::Err(refusal) => return Err(refusal),
            StoredOutcome::Brief { version, created } => {
                self.rebuild_receipt(volume, batch, version, &created)?
            }
        };
        let claim = self.levels.claim_for(volume, &volume.view(), None)?;
        Ok(LocalWrite {
            receipt,
            claim,
            missing: None,
            has_committed: false,
        })
    }

    /// Returns the receipt of a long batch. It has no tags once the history has lost the version.
    fn rebuild_receipt(
        &self,
        volume: &Volume,
        batch: &PathChangeBatch,
        version: Option<String>,
        created: &[u8],
    ) -> FilesResult<WriteReceipt> {
        let history = self.volumes.history(volume);
        let now = history_tip(&volume.view());
        let snapshot = version
            .as_ref()
            .and_then(|version| history.snapshot_at(&now, version).ok());
        let mut entries = Vec::new();
        for (index, (change, _)) in batch.iter().enumerate() {
            let path = change.destination().unwrap_or(&change.path);
            let found = snapshot
                .as_ref()
                .map(|snapshot| snapshot.find(path))
                .transpose()?;
            entries.push(WrittenEntry {
                is_created: created
                    .get(index / 8)
                    .is_some_and(|byte| byte >> (index % 8) & 1 == 1),
                etag: found.flatten().map(|entry| entry.tag()),
            });
        }
        Ok(WriteReceipt {
            entries,
            version,
            ..WriteReceipt::default()
        })
    }
}

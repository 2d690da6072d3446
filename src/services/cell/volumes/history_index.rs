//! The job that keeps the index of each volume's history up to date, so that no query has to.

use std::sync::Arc;
use std::time::Duration;

use cellfs_base::{interrupt, jobs};
use cellfs_control::failure::CommandResult;
use cellfs_volume::fs::history_tip;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::VolumeService;
use crate::blocking::Blocking;

const ROUND_PAUSE: Duration = Duration::from_secs(5);
/// A failed round may have read a long history, and only a repair helps.
const FAILURE_PAUSE: Duration = Duration::from_secs(600);

impl VolumeService {
    /// Runs until the node stops.
    pub(super) async fn index_histories(self: Arc<Self>) {
        // A thread cannot be dropped, so its work is interrupted instead.
        let stop = CancellationToken::new();
        let _on_drop = stop.clone().drop_guard();
        loop {
            sleep(ROUND_PAUSE).await;
            let stop = stop.clone();
            let round = self.blocking(move |this| {
                interrupt::with_check(move || stop.is_cancelled(), || this.update_indexes())
            });
            if jobs::try_round("cannot index a history", round)
                .await
                .is_none()
            {
                sleep(FAILURE_PAUSE).await;
            }
        }
    }

    /// Blocking.
    fn update_indexes(&self) -> CommandResult<()> {
        let mut outcome = Ok(());
        // A commit that waits for disk space exists in memory only.
        for volume in self
            .all()
            .iter()
            .filter(|volume| !volume.is_waiting_for_space())
        {
            let history = self.history(volume);
            let update = || history.update_index(&history_tip(&volume.view()));
            if let Err(error) = volume.repo().read_across_prunes(update) {
                outcome = Err(error);
            }
        }
        Ok(outcome?)
    }
}

//! Awaits the first round of a mirror that was added to a volume with a cut history.
//!
//! Only the server knows whether it takes such a history, so `mirror add` tries before it answers.
//! Threads: the runtime.

use std::sync::Arc;
use std::time::Duration;

use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::{CommandError, CommandResult};
use tokio::time::{Instant, sleep};

use super::commands::{MirrorChange, MirrorState};
use super::cut::{CUT_CAUSE, is_caused_by_cut};
use super::{ConfiguredMirror, MirrorService};

/// A round that takes longer goes on, and the command says what may come of it.
const ROUND_WAIT: Duration = Duration::from_secs(15);
const ROUND_POLL: Duration = Duration::from_millis(50);

/// Adds to `change` what a cut means for the mirror.
///
/// # Errors
/// Fails if the cut stops a new mirror. The mirror is then removed, because it would hold back
/// every later cut.
pub(super) async fn check_against_cut(
    service: &Arc<MirrorService>,
    mirror: &ConfiguredMirror,
    is_new: bool,
    change: &mut MirrorChange,
) -> CommandResult<()> {
    let volume = service.volumes.get(&mirror.setting.volume);
    let removals =
        service.blocking(move |_| Ok(volume.and_then(|volume| volume.remover.removals().ok())));
    if removals
        .await?
        .is_none_or(|removals| removals.points.is_empty())
    {
        return Ok(());
    }

    let deadline = Instant::now() + ROUND_WAIT;
    while change.mirror.state == MirrorState::Waiting && Instant::now() < deadline {
        sleep(ROUND_POLL).await;
        change.mirror = service.mirror_status(mirror);
    }
    change.note = match &change.mirror.message {
        _ if change.mirror.state.is_working() => None,
        Some(why) if is_caused_by_cut(why) && is_new => {
            service.store_mirror(mirror, None).await?;
            return Err(CommandError::failed(format!(
                "the mirror was not added: {why}"
            )));
        }
        Some(why) if is_caused_by_cut(why) => Some(format!("the mirror fails: {why}")),
        _ => Some(format!(
            "no round has succeeded yet, and {CUT_CAUSE}. The mirror works only if the server has \
             a commit that the pruning has kept, or accepts a shallow history. See: cellfs mirror list"
        )),
    };
    Ok(())
}

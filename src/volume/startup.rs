//! Recovers a volume when it is opened: at once ([`super::recover`]), or when the disk has space
//! again ([`super::room`]). Threads: the one that opens the volume, before the worker starts.

use std::sync::Arc;

use super::recover::{Left, finish, head_refs, keep_all, replay_left, restore_objects};
use super::{Volume, VolumeResult, room};
use crate::base::clock;
use crate::journal::Recovered;

/// Recovers a volume from the journal. On a full disk, defers the steps that need space.
pub(super) fn recover(volume: &Volume, found: Recovered) -> VolumeResult<()> {
    if found.torn_bytes > 0 {
        tracing::info!(bytes = found.torn_bytes, "truncated an incomplete entry at the end of the journal");
    }
    if let Some(d) = &found.damage {
        tracing::error!(volume = %volume.name(), "{d}");
        volume.set_damage(d.to_string());
    }
    let left = Left {
        refs: head_refs(volume),
        overlay: volume.overlay_dir(),
        len_max: volume.file_bytes_max(),
        now_ns: clock::now_ns(),
        recovered: found,
    };
    restore_objects(volume, &left.recovered)?;
    let (done, numbers) = match replay_left(volume, &volume.desk(), &left, &keep_all(volume)) {
        Ok(done) => done,
        Err(e) if e.is_full() && left.recovered.damage.is_none() => {
            tracing::error!(volume = %volume.name(), error = %e, "the disk is full; the volume rejects writes until space is freed");
            return room::show(volume, left);
        }
        Err(e) => return Err(e),
    };
    {
        let mut live = volume.lock();
        live.numbers = numbers;
        live.view = done.view.clone();
        live.last_committed = done.committed;
    }
    match finish(volume, &left, done.caught_up) {
        Err(e) if e.is_full() && left.recovered.damage.is_none() => {
            tracing::error!(volume = %volume.name(), error = %e, "the disk is full; the volume rejects writes until space is freed");
            room::wait(volume, room::Waits::End(Arc::new(left)));
            Ok(())
        }
        done => done,
    }
}

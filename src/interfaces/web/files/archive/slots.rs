//! Limits the archives that are being packed, each of which takes a thread.
//!
//! Invariant: one token cannot take all slots, so a guest with slow downloads does not lock out the others.

use std::sync::{Arc, Mutex};

use cellfs_base::sync::lock;
use hyper::StatusCode;

use crate::web::error::{PageError, PageResult};

const ARCHIVES_MAX: usize = 16;
const ARCHIVES_OF_TOKEN_MAX: usize = 8;

/// The name of the token of each archive that is being packed.
#[derive(Debug, Default)]
pub(crate) struct ArchiveSlots(Mutex<Vec<String>>);

/// The right to pack one archive, which ends with the drop.
#[derive(Debug)]
pub(super) struct ArchiveSlot {
    slots: Arc<ArchiveSlots>,
    token: String,
}

impl ArchiveSlots {
    pub(super) fn take(self: &Arc<Self>, token: &str) -> PageResult<ArchiveSlot> {
        let mut taken = lock(&self.0);
        let own = taken.iter().filter(|name| *name == token).count();
        if taken.len() >= ARCHIVES_MAX || own >= ARCHIVES_OF_TOKEN_MAX {
            let what = "the node is sending too many archives already";
            let refusal = PageError::new(StatusCode::TOO_MANY_REQUESTS, what);
            return Err(refusal.hint("try again when a download has ended"));
        }

        taken.push(token.to_owned());
        Ok(ArchiveSlot {
            slots: self.clone(),
            token: token.to_owned(),
        })
    }
}

impl Drop for ArchiveSlot {
    fn drop(&mut self) {
        let mut taken = lock(&self.slots.0);
        if let Some(index) = taken.iter().position(|name| *name == self.token) {
            taken.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_token_leaves_slots_to_the_others() {
        let slots = Arc::<ArchiveSlots>::default();
        let take_all = |token| Vec::from_iter(std::iter::from_fn(|| slots.take(token).ok()));
        let first = take_all("first");
        let second = take_all("second");
        assert_eq!(
            [first.len(), second.len(), take_all("third").len()],
            [8, 8, 0]
        );

        drop(first);
        assert_eq!([take_all("second").len(), take_all("third").len()], [0, 8]);
    }
}

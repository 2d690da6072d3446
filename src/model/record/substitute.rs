//! Builds a state in which some files have other records, such as those of an earlier state.
//!
//! Invariant: the result is a valid state. Its names, link counts and derived parts follow from its
//! records as after a merge. No commit stores such a state: it is only what one node shows.

use cellfs_base::id::FileId;

use crate::record::draft::{DotResolver, StateDraft};
use crate::record::model::Record;
use crate::record::state::RecordState;
use crate::record::{RecordResult, RecordStore};

/// Returns `state` with the given records. A file without a record is left out.
///
/// # Errors
/// Fails if a state cannot be read or written.
pub fn substitute_records(
    src: RecordStore<'_>,
    dots: &dyn DotResolver,
    state: &RecordState,
    records: impl IntoIterator<Item = (FileId, Option<Record>)>,
) -> RecordResult<RecordState> {
    let mut draft = StateDraft::new(src, dots, *state, None)?;
    for (id, record) in records {
        draft.set(id, record)?;
    }
    draft.derive_parts()?;
    draft.finish()
}

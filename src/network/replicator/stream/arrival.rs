//! Turns the records of a stream into objects: in memory while they would fit into the journal, and else in a pack.
//!
//! Invariant: each object keeps the encoding in which it has arrived, as far as its place can store that. Threads: any
//! that may block.

use std::io::Read;
use std::sync::Arc;

use cellfs_base::limit::JOURNALED_BYTES_WITH_TREES_MAX;
use cellfs_storage::git::batch::{BatchedObject, ObjectForm};
use cellfs_storage::git::incoming::{
    InMemoryPack, IncomingError, PackProgress, QuarantineBuilder, QuarantinedPack,
};
use cellfs_storage::git::objects::{GitObject, ObjectError, ObjectStore};
use cellfs_storage::git::repo::BareRepo;

use super::record::{self, DecodedRecord, DeltaBase};

/// More objects go into a pack, and so do more bytes, of which a short delta can stand for many.
const JOURNALED_OBJECTS_MAX: u32 = 256;
const MEMORY_BYTES_MAX: usize = 32 << 20;

/// The objects of a stream. They are well-formed, but neither durable nor visible.
#[derive(Debug)]
pub enum ReceivedObjects {
    /// Few enough for a journal entry, with their number.
    InMemory(InMemoryPack, u32),
    /// In a pack of their own.
    InPack(Box<QuarantinedPack>),
}

impl ReceivedObjects {
    /// Returns the objects in a pack of their own.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn into_pack(self, repo: &BareRepo) -> Result<QuarantinedPack, IncomingError> {
        match self {
            Self::InMemory(objects, count) => {
                QuarantineBuilder::resume(repo, count, objects)?.finish()
            }
            Self::InPack(pack) => Ok(*pack),
        }
    }
}

/// Reads `count` records.
pub(super) fn quarantine(
    repo: &BareRepo,
    held: &dyn ObjectStore,
    count: u32,
    records: &mut impl Read,
    progress: &PackProgress,
) -> Result<ReceivedObjects, IncomingError> {
    let mut first = InMemoryPack::default();
    let mut left = count;
    let mut encoded_bytes = 0;
    let mut bytes = 0;
    while (1..=JOURNALED_OBJECTS_MAX).contains(&count)
        && encoded_bytes <= JOURNALED_BYTES_WITH_TREES_MAX
        && bytes <= MEMORY_BYTES_MAX
    {
        if left == 0 {
            return Ok(ReceivedObjects::InMemory(first, count));
        }
        let added = read_into_memory(held, records, &mut first)?;
        encoded_bytes += added.encoded_len();
        bytes += added.object.data.len();
        left -= 1;
        progress.count_object();
    }

    let mut builder = QuarantineBuilder::resume(repo, count, first)?;
    for _ in 0..left {
        let record = record::decode(records, |base| match base {
            DeltaBase::Earlier(distance) => builder.earlier(distance),
            DeltaBase::Held(id) => Ok(held.find(&id)?.ok_or(ObjectError::Missing(id))?.data),
        })?;
        // A pack must contain the bases of its deltas.
        let delta = match &record.base {
            Some((DeltaBase::Earlier(distance), shared)) => Some((*distance, &shared[..])),
            _ => None,
        };
        builder.add(
            GitObject::new(record.kind, record.data),
            delta,
            record.stream.as_deref(),
        )?;
        progress.count_object();
    }
    Ok(ReceivedObjects::InPack(Box::new(builder.finish()?)))
}

fn read_into_memory<'a>(
    held: &dyn ObjectStore,
    records: &mut impl Read,
    objects: &'a mut InMemoryPack,
) -> Result<&'a BatchedObject, IncomingError> {
    let no_base = || IncomingError::Format("a delta has no base".to_owned());
    let mut found_base = None;
    let DecodedRecord {
        kind,
        data,
        base,
        stream,
    } = record::decode(records, |base| {
        let (id, base) = match base {
            DeltaBase::Earlier(distance) => {
                let earlier = objects.earlier(distance).ok_or_else(no_base)?;
                (earlier.id, earlier.object.clone())
            }
            DeltaBase::Held(id) => (id, held.find(&id)?.ok_or(ObjectError::Missing(id))?),
        };
        found_base = base.kind.is_tree().then_some((id, base.data.len()));
        Ok(base.data)
    })?;
    let object = GitObject::new(kind, data);
    let delta = found_base
        .zip(base)
        .filter(|_| ObjectForm::is_worth_a_delta(&object));
    let form = match (delta, stream) {
        (Some(((id, len), (_, shared))), _) => ObjectForm::delta(&object, id, len, &shared),
        (None, Some(stream)) => ObjectForm::Compressed(Arc::new(stream)),
        (None, None) => ObjectForm::Plain,
    };
    objects.add(object, form)?;
    objects.earlier(1).ok_or_else(no_base)
}

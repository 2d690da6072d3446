//! The stream of git objects between nodes: deltas, compressed, and resumable at any byte.
//!
//! A stream is a [`StreamHeader`] and then zstd frames. They contain one record for each object of
//! the sender's [`SendPlan`]. The receiver keeps the records in a [`spool`], and after an interruption
//! names the plan and the position at which to go on.
//!
//! Invariant: nothing in a spool is trusted. Objects are hashed when they enter the quarantine, and
//! become visible only with their whole closure. Threads: any that may block.

mod arrival;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod record;
pub mod spool;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io::{self, BufReader, Read, Write};
use std::time::{Duration, Instant};

use cellfs_base::compression::{self, CompressionEffort};
use cellfs_base::id::Oid;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_storage::git::closure::{MissingObjects, find_similar};
use cellfs_storage::git::incoming::{IncomingError, PackProgress};
use cellfs_storage::git::objects::{ObjectError, ObjectStore};
use cellfs_storage::git::packed_streams::PackedStreams;
use cellfs_storage::git::repo::BareRepo;
use serde::{Deserialize, Serialize};

pub use self::arrival::ReceivedObjects;
use self::arrival::quarantine;
use self::record::DeltaBase;
use self::spool::FetchSpool;

/// A sender that finds only small deltas still sends something this often.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// What a delta is assumed to cost, besides the growth of its object.
const DELTA_BYTES: u64 = 50;
/// The most objects whose sizes a plan reads.
const ESTIMATES_MAX: usize = 20_000;
const BUFFER_BYTES: usize = 64 << 10;

/// A place in the records of a plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamPosition {
    /// The number of whole records.
    pub records: u32,
    /// The bytes of the next record.
    pub bytes: u64,
}

/// What a receiver has of an earlier stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumePoint {
    plan: [u8; 16],
    position: StreamPosition,
    /// Of the bytes of the next record, which another release may encode differently.
    checksum: u32,
}

/// The beginning of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamHeader {
    /// Identifies the objects, their order and their bases.
    pub plan: [u8; 16],
    /// The number of objects.
    pub count: u32,
    /// Where the records that follow begin.
    pub start: StreamPosition,
    /// An estimate of their bytes.
    pub bytes_left: u64,
}

impl StreamHeader {
    /// Reads a header.
    ///
    /// # Errors
    /// Fails if the connection does, or the header is malformed.
    pub fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut bytes = [0; 1 + u8::MAX as usize];
        from.read_exact(&mut bytes[..1])?;
        let len = usize::from(bytes[0]);
        from.read_exact(&mut bytes[..len])?;
        postcard::from_bytes(&bytes[..len]).map_err(io::Error::other)
    }

    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        let bytes = postcard::to_vec(self).map_err(io::Error::other)?;
        to.write_all(&[u8::try_from(bytes.len()).map_err(io::Error::other)?])?;
        to.write_all(&bytes)
    }
}

/// The objects to send, each with the base of its delta. Nodes with the same history make the same plan.
#[derive(Debug)]
pub struct SendPlan {
    digest: [u8; 16],
    objects: Vec<(Oid, Option<(DeltaBase, Oid)>)>,
    /// An estimate of each record's length.
    record_bytes: Vec<u64>,
}

impl SendPlan {
    /// Chooses the bases. Without `uses_held_bases`, each base is in the stream too.
    #[must_use]
    pub fn new(repo: &BareRepo, missing: &MissingObjects, uses_held_bases: bool) -> Self {
        let positions: HashMap<&Oid, u32> = missing.ids.iter().zip(0..).collect();
        let mut hasher = blake3::Hasher::new();
        let mut objects = Vec::new();
        let similar = find_similar(repo, missing);
        for (id, position) in missing.ids.iter().zip(0u32..) {
            let base = similar.get(id).or_else(|| missing.predecessors.get(id));
            let base = base.and_then(|base| {
                let place = match positions.get(base) {
                    Some(at) => (*at < position).then(|| DeltaBase::Earlier(position - at)),
                    None => uses_held_bases.then_some(DeltaBase::Held(*base)),
                };
                place.map(|place| (place, *base))
            });
            hasher.update(id.as_slice());
            hasher.update(base.as_ref().map_or(id, |(_, base_id)| base_id).as_slice());
            objects.push((*id, base));
        }

        let mut digest = [0; 16];
        hasher.finalize_xof().fill(&mut digest);
        let size = |id: &Oid| repo.size(id).unwrap_or(0);
        let estimate = |(id, base): &(Oid, Option<(DeltaBase, Oid)>)| {
            let whole = size(id);
            base.map_or(whole, |(_, base)| {
                whole.min(whole.saturating_sub(size(&base)) + DELTA_BYTES)
            })
        };
        // Reading a size costs nearly as much as reading the object, so a long plan takes samples.
        let groups = objects.chunks(objects.len().div_ceil(ESTIMATES_MAX).max(1));
        let repeated =
            groups.flat_map(|group| std::iter::repeat_n(estimate(&group[0]), group.len()));
        let record_bytes = repeated.collect();
        Self {
            digest,
            objects,
            record_bytes,
        }
    }

    /// Appends a record. With `packed`, an object that is not worth a delta goes as it is stored.
    fn encode_record(
        &self,
        held: &BareRepo,
        packed: Option<&mut PackedStreams<'_>>,
        position: u32,
        out: &mut Vec<u8>,
    ) -> Result<(), ObjectError> {
        let Some((id, base)) = self.objects.get(position as usize) else {
            return Ok(());
        };
        let packed = packed.and_then(|packed| packed.find(id));
        if let Some(packed) = &packed {
            // The receiver would compress the result of a delta, unless its pack can keep the delta.
            let is_small_file = packed.kind.is_blob() && packed.len as u64 <= SMALL_FILE_BYTES_MAX;
            if base.is_none_or(|(place, _)| is_small_file && matches!(place, DeltaBase::Held(_))) {
                record::encode_packed(packed, out);
                return Ok(());
            }
        }

        let object = held.find(id)?.ok_or(ObjectError::Missing(*id))?;
        let base = base.filter(|_| record::may_be_delta(object.data.len()));
        // A base that cannot be read only costs bytes.
        let base = base.and_then(|(place, id)| Some((place, held.find(&id).ok()??.data)));
        let base = base.as_ref().map(|(place, data)| (*place, &data[..]));
        record::encode(&object, base, packed.as_ref(), out);
        Ok(())
    }

    /// Writes the stream, from `resume` on if that belongs to this plan. Asks `effort` before each frame.
    /// Returns the number of objects in the plan.
    ///
    /// # Errors
    /// Fails if the store or the writer does.
    pub fn send(
        &self,
        held: &BareRepo,
        resume: Option<ResumePoint>,
        effort: &dyn Fn() -> CompressionEffort,
        to: &mut dyn Write,
    ) -> Result<u32, IncomingError> {
        let count = u32::try_from(self.objects.len()).map_err(io::Error::other)?;
        let resume =
            resume.filter(|resume| resume.plan == self.digest && resume.position.records <= count);
        let mut start = resume.map(|resume| resume.position).unwrap_or_default();
        let mut pending = Vec::new();
        let mut current = effort();
        let mut streams = PackedStreams::new(held);
        let mut encode = |effort, position, out: &mut Vec<u8>| {
            let packed = (effort == CompressionEffort::None).then_some(&mut streams);
            self.encode_record(held, packed, position, out)
        };
        encode(current, start.records, &mut pending)?;
        let known = usize::try_from(start.bytes)
            .ok()
            .and_then(|len| pending.get(..len));
        match known.filter(|checksum| {
            resume.is_some_and(|point| point.checksum == crc32fast::hash(checksum))
        }) {
            Some(known) => drop(pending.drain(..known.len())),
            None => start.bytes = 0,
        }

        let plan = self.digest;
        let rest = self.record_bytes.iter().skip(start.records as usize);
        let bytes_left = rest.sum::<u64>().saturating_sub(start.bytes);
        StreamHeader {
            plan,
            count,
            start,
            bytes_left,
        }
        .write(to)?;
        let mut flushed = Instant::now();
        for next in start.records + 1..=count {
            if next == count
                || pending.len() >= current.frame_bytes()
                || flushed.elapsed() >= FLUSH_INTERVAL
            {
                let mut rest = &pending[..];
                while !rest.is_empty() {
                    // The last piece of a record is not worth a frame of its own.
                    let len = current.frame_bytes();
                    let is_last = rest.len() < 2 * len;
                    let (frame, behind) = rest.split_at(if is_last { rest.len() } else { len });
                    to.write_all(&current.compress(frame)?)?;
                    rest = behind;
                    current = effort();
                }
                to.flush()?;
                pending.clear();
                flushed = Instant::now();
            }
            encode(current, next, &mut pending)?;
        }
        Ok(count)
    }
}

/// Why a stream did not arrive.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The connection ended. The spool has all that arrived.
    #[error("connection: {0}")]
    Interrupted(io::Error),
    /// The stream is invalid, or the disk failed. The spool is useless.
    #[error("{0}")]
    Invalid(#[from] IncomingError),
}

/// Receives the records that follow `header` into `spool`, and all objects of the plan into quarantine.
/// `held` has the objects of `repo` and of the earlier slices.
///
/// # Errors
/// See [`StreamError`].
pub fn receive(
    repo: &BareRepo,
    held: &dyn ObjectStore,
    header: &StreamHeader,
    from: impl Read,
    spool: &mut FetchSpool,
    progress: &PackProgress,
) -> Result<ReceivedObjects, StreamError> {
    let disk = |error: io::Error| StreamError::Invalid(error.into());
    progress.set_total(header.count);
    progress.set_done(header.start.records);
    progress.expect_bytes(header.bytes_left);
    let begun_record = spool.continue_at(header).map_err(disk)?;
    let from = BufReader::with_capacity(BUFFER_BYTES, from);
    let from = compression::decompress_stream(from).map_err(disk)?;
    let mut arriving = spool.record(from, progress);
    let mut records = BufReader::with_capacity(BUFFER_BYTES, begun_record.chain(&mut arriving));
    // Decoding all records again after each interruption could take longer than the link is up.
    let outcome = if header.start == StreamPosition::default() {
        quarantine(repo, held, header.count, &mut records, progress).map(Some)
    } else {
        (header.start.records..header.count)
            .try_for_each(|_| record::skip(&mut records).inspect(|()| progress.count_object()))
            .map(|()| None)
    };
    drop(records);
    match (outcome, arriving.has_ended()) {
        (Ok(Some(pack)), _) => Ok(pack),
        (Ok(None), _) => {
            let mut all = BufReader::with_capacity(BUFFER_BYTES, spool.read_all().map_err(disk)?);
            // The objects have been counted on their arrival.
            let uncounted = PackProgress::default();
            Ok(quarantine(repo, held, header.count, &mut all, &uncounted)?)
        }
        (Err(IncomingError::Io(error)), true) => Err(StreamError::Interrupted(error)),
        (Err(error), _) => Err(error.into()),
    }
}

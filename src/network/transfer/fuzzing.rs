//! Entries for the fuzz targets: a peer's answers about the chunks of large files.
//!
//! A `check_` function returns whether the parser has accepted the bytes, as it must for every seed.

use cellfs_base::compression::{self, CompressionEffort};
use cellfs_storage::splice::{self, BASE_CHUNKS_MAX};

use super::wire::{DeltaHeader, availability_bytes_max, read_availability, write_availability};

const CHUNK_BYTES: u32 = 2048;
/// The numbers of chunks in the files of a query.
const CHUNK_COUNTS: [u32; 4] = [1, 9, 64, 999];

fn make_base() -> Vec<u8> {
    let mut base = vec![0; CHUNK_BYTES as usize];
    blake3::Hasher::new().finalize_xof().fill(&mut base);
    base
}

/// Checks the delta of a chunk, with its header.
pub fn check_chunk_delta(bytes: &[u8]) -> bool {
    let Some((head, rest)) = bytes.split_first_chunk() else {
        return false;
    };
    let Ok(header) = DeltaHeader::decode(*head, BASE_CHUNKS_MAX, CHUNK_BYTES) else {
        return false;
    };
    assert!(header.encode() == *head && header.len <= CHUNK_BYTES / 2);

    let base = make_base().repeat(header.used.count_ones() as usize);
    let delta = rest.get(..header.len as usize).unwrap_or(rest);
    let Ok(chunk) = splice::apply(&base, delta, CHUNK_BYTES) else {
        return false;
    };
    assert_eq!(chunk.len(), CHUNK_BYTES as usize);
    let again = splice::encode(&base, &chunk, usize::MAX).expect("no limit");
    assert_eq!(splice::apply(&base, &again, CHUNK_BYTES), Ok(chunk));
    true
}

/// Returns the delta of a chunk with a move and an overwrite.
pub fn chunk_delta_seeds() -> Vec<Vec<u8>> {
    let base = make_base();
    let mut chunk = base.clone();
    chunk.rotate_left(700);
    chunk[300..310].fill(0);
    let delta = splice::encode(&base, &chunk, usize::MAX).expect("no limit");
    let len = u32::try_from(delta.len()).expect("a short delta");
    vec![[&DeltaHeader { used: 1, len }.encode()[..], &delta].concat()]
}

/// Checks a compressed chunk.
pub fn check_packed_chunk(bytes: &[u8]) -> bool {
    let mut chunk = Vec::new();
    compression::decompress_prefix(bytes, CHUNK_BYTES as usize, &mut chunk);
    assert!(chunk.len() <= CHUNK_BYTES as usize);
    !chunk.is_empty()
}

/// Returns a stored and a compressed chunk.
pub fn packed_chunk_seeds() -> Vec<Vec<u8>> {
    let chunk = make_base()[..20].repeat(10);
    let compress = |effort: CompressionEffort| effort.compress(&chunk).expect("enough memory");
    let efforts = [CompressionEffort::None, CompressionEffort::Low];
    efforts.map(compress).into()
}

/// Checks the answer that lists a peer's chunks of several files.
pub fn check_availability(mut bytes: &[u8]) -> bool {
    CHUNK_COUNTS.into_iter().all(|count| {
        let Ok(held) = read_availability(&mut bytes, count) else {
            return false;
        };
        let mut encoded = Vec::new();
        write_availability(&mut encoded, &held);
        assert!(encoded.len() <= availability_bytes_max(count));
        assert_eq!(read_availability(&mut encoded.as_slice(), count), Ok(held));
        true
    })
}

/// Returns an answer with each encoding: nothing, a bitmap, everything, and runs.
pub fn availability_seeds() -> Vec<Vec<u8>> {
    vec![vec![0, 3, 0b110, 0, 1, 2, 1, 0xac, 2, 2]]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_accepted() {
        for seed in chunk_delta_seeds() {
            assert!(check_chunk_delta(&seed));
        }
        for seed in packed_chunk_seeds() {
            assert!(check_packed_chunk(&seed));
        }
        for seed in availability_seeds() {
            assert!(check_availability(&seed));
        }
    }
}

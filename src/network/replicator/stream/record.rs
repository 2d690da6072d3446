//! One git object in a stream, whole or as a delta.
//!
//! A record is `length | tag | rest`, with numbers as LEB128. The tag's two low bits are the object's
//! kind, and the next two say what the rest is:
//!
//! | Value | Rest |
//! |---|---|
//! | 0 | The object |
//! | 1 | How many records before this one the base is, and a delta |
//! | 2 | The id of a base that the receiver has, and a delta |
//! | 3 | The length of the object, and its zlib stream. Only a node that has said so in its hello gets this form. |
//!
//! A delta is three lengths: of the beginning and the end that the object shares with the base, and of
//! the object's middle. The middle follows, or a shorter [`splice`] against the base's middle.
//!
//! Invariant: untrusted input gives an error or an object within the limits, in a time that is linear
//! in that object and its base. A base is always a whole object, so deltas have no depth.

use std::io::{self, Read};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_storage::git::incoming::{IncomingError, SharedRange, size_max};
use cellfs_storage::git::objects::{GitObject, ObjectKind};
use cellfs_storage::git::pack;
use cellfs_storage::git::packed_streams::{PACKED_OBJECT_BYTES_MAX, PackedStream};
use cellfs_storage::splice;

/// The largest object that is sent as a delta, or used as a base.
const DELTA_OBJECT_BYTES_MAX: usize = 64 << 20;
/// A shorter middle has no block that a splice could find.
const SPLICED_BYTES_MIN: usize = 64;
const KINDS: [ObjectKind; 4] = [
    ObjectKind::Commit,
    ObjectKind::Tree,
    ObjectKind::Blob,
    ObjectKind::Tag,
];
const WHOLE: u8 = 0;
const EARLIER: u8 = 1;
const HELD: u8 = 2;
const PACKED: u8 = 3;

/// Where the receiver finds the base of a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeltaBase {
    /// This many records before the delta.
    Earlier(u32),
    /// In its repository.
    Held(Oid),
}

fn invalid(why: &str) -> IncomingError {
    IncomingError::Format(why.to_owned())
}

fn write_number(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

fn read_byte(from: &mut impl Read) -> io::Result<u8> {
    let mut byte = [0];
    from.read_exact(&mut byte).map(|()| byte[0])
}

/// Reads a number below 2^35, such as the length of a record.
pub(super) fn read_number(from: &mut impl Read) -> Result<u64, IncomingError> {
    let mut number = 0;
    for shift in [0, 7, 14, 21, 28] {
        let byte = read_byte(from)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(invalid("a number is too large"))
}

/// Returns whether an object of this size can be a delta or a base.
pub(super) fn may_be_delta(len: usize) -> bool {
    len <= DELTA_OBJECT_BYTES_MAX
}

/// Returns a delta, if it saves a quarter of the object.
fn encode_delta(base: &[u8], object: &[u8]) -> Option<Vec<u8>> {
    let beginning = splice::common_prefix_len(base, object);
    let end = splice::common_suffix_len(&base[beginning..], &object[beginning..]);
    let [old, new] = [base, object].map(|bytes| &bytes[beginning..bytes.len() - end]);
    let len_max = object.len() / 4 * 3;
    let is_long = old.len().min(new.len()) >= SPLICED_BYTES_MIN;
    let spliced = is_long.then(|| splice::encode_against_all(old, new, len_max.min(new.len() - 1)));
    let spliced = spliced.flatten();
    let middle = Some(spliced.as_deref().unwrap_or(new)).filter(|bytes| bytes.len() <= len_max)?;
    let mut delta = Vec::new();
    for len in [beginning, end, new.len()] {
        write_number(len as u64, &mut delta);
    }
    delta.extend_from_slice(middle);
    Some(delta)
}

/// Returns the object, and what it shares with the base.
fn apply_delta(
    base: &[u8],
    mut delta: &[u8],
) -> Result<(Vec<u8>, Vec<SharedRange>), IncomingError> {
    let mut read_len = || {
        let len = read_number(&mut delta).ok();
        let len = len.and_then(|len| {
            usize::try_from(len)
                .ok()
                .filter(|bytes| may_be_delta(*bytes))
        });
        len.ok_or_else(|| invalid("a delta has an invalid length"))
    };
    let beginning = read_len()?;
    let end = read_len()?;
    let middle = read_len()?;
    if beginning + end > base.len() || !may_be_delta(beginning + middle + end) {
        return Err(invalid("a delta does not fit its base"));
    }

    let old = &base[beginning..base.len() - end];
    let range = |at, from, len| SharedRange { at, from, len };
    let mut shared = vec![range(0, 0, beginning)];
    let spliced = delta.len() != middle;
    let report = |at, copied: std::ops::Range<usize>| {
        let from = beginning + copied.start;
        shared.push(range(beginning + at, from, copied.len()));
    };
    let len = u32::try_from(middle).unwrap_or(u32::MAX);
    let new = spliced.then(|| splice::apply_and_report(old, delta, len, report));
    let new = new
        .transpose()
        .map_err(|error| invalid(&error.to_string()))?;
    shared.push(range(beginning + middle, base.len() - end, end));
    let new = new.as_deref().unwrap_or(delta);
    let parts = [&base[..beginning], new, &base[base.len() - end..]];
    Ok((parts.concat(), shared))
}

/// Appends the record of an object: a delta if that pays, or else the object's zlib stream if there is one.
pub(super) fn encode(
    object: &GitObject,
    base: Option<(DeltaBase, &[u8])>,
    packed: Option<&PackedStream>,
    out: &mut Vec<u8>,
) {
    let base = base.filter(|(_, data)| may_be_delta(data.len().max(object.data.len())));
    let delta = base.and_then(|(place, base)| Some((place, encode_delta(base, &object.data)?)));
    let tag = |form| encode_tag(object.kind, form);
    match (delta, packed) {
        (None, Some(packed)) => encode_packed(packed, out),
        (None, None) => append_record(&[tag(WHOLE)], &object.data, out),
        (Some((DeltaBase::Earlier(distance), delta)), _) => {
            let mut head = vec![tag(EARLIER)];
            write_number(distance.into(), &mut head);
            append_record(&head, &delta, out);
        }
        (Some((DeltaBase::Held(id), delta)), _) => {
            append_record(&[&[tag(HELD)], id.as_slice()].concat(), &delta, out);
        }
    }
}

/// Appends the record of an object's zlib stream.
pub(super) fn encode_packed(packed: &PackedStream, out: &mut Vec<u8>) {
    let mut head = vec![encode_tag(packed.kind, PACKED)];
    write_number(packed.len as u64, &mut head);
    append_record(&head, &packed.stream, out);
}

fn encode_tag(kind: ObjectKind, form: u8) -> u8 {
    let numbered = (0u8..).zip(KINDS).find(|(_, other)| *other == kind);
    numbered.map_or(0, |(number, _)| number) | form << 2
}

fn append_record(head: &[u8], rest: &[u8], out: &mut Vec<u8>) {
    write_number((head.len() + rest.len()) as u64, out);
    out.extend_from_slice(head);
    out.extend_from_slice(rest);
}

/// The start of a record.
struct StreamRecordHead {
    kind: ObjectKind,
    /// Whether the object is whole, or which kind of base its delta has.
    form: u8,
    /// The length of the rest of the record, in bytes.
    len: u64,
}

/// Reads the length and the tag of a record.
fn read_head(from: &mut impl Read) -> Result<StreamRecordHead, IncomingError> {
    let len = read_number(from)?.checked_sub(1);
    let len = len.ok_or_else(|| invalid("an empty record"))?;
    let tag = read_byte(from)?;
    let kind = KINDS[usize::from(tag & 3)];
    if len <= size_max(kind) {
        Ok(StreamRecordHead {
            kind,
            form: tag >> 2,
            len,
        })
    } else {
        Err(invalid(&format!("an object of {len} bytes")))
    }
}

fn require_all(read: u64, len: u64) -> io::Result<()> {
    if read == len {
        Ok(())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// Reads past a record.
pub(super) fn skip(from: &mut impl Read) -> Result<(), IncomingError> {
    let len = read_head(from)?.len;
    let skipped = io::copy(&mut from.take(len), &mut io::sink())?;
    Ok(require_all(skipped, len)?)
}

/// The object of a record.
#[derive(Debug)]
pub(super) struct DecodedRecord {
    pub(super) kind: ObjectKind,
    pub(super) data: Vec<u8>,
    /// The base of a delta, and what the object shares with it.
    pub(super) base: Option<(DeltaBase, Vec<SharedRange>)>,
    /// The object's zlib stream.
    pub(super) stream: Option<Vec<u8>>,
}

/// Reads a record.
pub(super) fn decode(
    from: &mut impl Read,
    read_base: impl FnOnce(DeltaBase) -> Result<Arc<Vec<u8>>, IncomingError>,
) -> Result<DecodedRecord, IncomingError> {
    let StreamRecordHead { kind, form, len } = read_head(from)?;
    // A longer body gets its memory as it arrives.
    let mut body = Vec::with_capacity(usize::try_from(len.min(1 << 20)).unwrap_or(0));
    require_all(from.take(len).read_to_end(&mut body)? as u64, len)?;
    let mut rest = &body[..];
    let base = match form {
        WHOLE => {
            return Ok(DecodedRecord {
                kind,
                data: body,
                base: None,
                stream: None,
            });
        }
        PACKED => {
            let len = read_number(&mut rest)
                .ok()
                .and_then(|len| usize::try_from(len).ok());
            let len = len.filter(|len| *len <= PACKED_OBJECT_BYTES_MAX);
            let inflated = len.and_then(|len| pack::decompress(rest, len));
            let inflated = inflated.filter(|(_, used)| *used == rest.len());
            let (data, _) = inflated.ok_or_else(|| invalid("a damaged zlib stream"))?;
            let stream = Some(rest.to_vec());
            return Ok(DecodedRecord {
                kind,
                data,
                base: None,
                stream,
            });
        }
        EARLIER => {
            let distance = read_number(&mut rest).ok();
            distance.and_then(|distance| Some(DeltaBase::Earlier(distance.try_into().ok()?)))
        }
        HELD => rest.split_first_chunk::<20>().map(|(id, delta)| {
            rest = delta;
            DeltaBase::Held(Oid::from(*id))
        }),
        _ => None,
    };
    let place = base.ok_or_else(|| invalid("a record of an unknown form"))?;
    let (data, shared) = apply_delta(&read_base(place)?, rest)?;
    let base = Some((place, shared));
    Ok(DecodedRecord {
        kind,
        data,
        base,
        stream: None,
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn encode_blob(base: &[u8], data: &[u8]) -> Vec<u8> {
        let kind = ObjectKind::Blob;
        let data = Arc::new(data.to_vec());
        let mut out = Vec::new();
        encode(
            &GitObject { kind, data },
            Some((DeltaBase::Earlier(1), base)),
            None,
            &mut out,
        );
        out
    }

    proptest! {
        #[test]
        fn edits_round_trip_and_cost_about_their_size(
            base in vec(any::<u8>(), 2000..6000),
            edits in vec((any::<proptest::sample::Index>(), 0usize..40, vec(any::<u8>(), 0..40)), 0..4),
        ) {
            let mut data = base.clone();
            for (at, removed, added) in edits {
                let at = at.index(data.len() - removed);
                data.splice(at..at + removed, added);
            }
            let record = encode_blob(&base, &data);
            prop_assert!(record.len() < 900, "{}", record.len());
            let decoded = decode(&mut &record[..], |_| Ok(Arc::new(base.clone()))).unwrap();
            for span in decoded.base.unwrap().1 {
                prop_assert_eq!(&data[span.at..][..span.len], &base[span.from..][..span.len]);
            }
            prop_assert_eq!((decoded.kind, decoded.data), (ObjectKind::Blob, data));
        }

        #[test]
        fn unrelated_objects_round_trip(base in vec(0u8..2, 0..400), data in vec(0u8..2, 0..400)) {
            let record = encode_blob(&base, &data);
            prop_assert!(record.len() <= data.len() + 8);
            prop_assert_eq!(decode(&mut &record[..], |_| Ok(Arc::new(base))).unwrap().data, data);
        }

        #[test]
        fn foreign_deltas_give_an_error_or_a_bounded_object(
            tag in 0u8..16, body in vec(prop_oneof![0u8..40, any::<u8>()], 0..60), base in vec(any::<u8>(), 0..100),
        ) {
            let mut record = Vec::new();
            write_number(body.len() as u64 + 1, &mut record);
            record.extend([tag].iter().chain(&body));
            if let Ok(DecodedRecord { data, .. }) = decode(&mut &record[..], |_| Ok(Arc::new(base))) {
                prop_assert!(data.len() <= 1000);
            }
        }
    }

    #[test]
    fn lengths_past_the_limits_are_refused_before_any_allocation() {
        let mut huge_tree = Vec::new();
        write_number(1 << 30, &mut huge_tree);
        huge_tree.push(1);
        assert!(matches!(
            skip(&mut &huge_tree[..]),
            Err(IncomingError::Format(_))
        ));
        let mut huge_middle = vec![0, 0];
        write_number(DELTA_OBJECT_BYTES_MAX as u64 + 1, &mut huge_middle);
        assert!(apply_delta(b"base", &huge_middle).is_err());
    }
}

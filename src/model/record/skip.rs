//! Measures an encoded record without decoding the record.
//!
//! Invariant: [`record`] consumes the same bytes as the decoder and rejects non-canonical
//! encodings, so equal records have equal bytes.

use cellfs_base::id::FileId;

/// Returns the file id and the length of the record encoded at the start of `data`.
pub(super) fn record(data: &[u8]) -> Option<(FileId, usize)> {
    let mut at = RecordScanner(data);
    let id = FileId {
        branch: at.varint()?,
        n: at.varint()?,
    };
    at.list(RecordScanner::content)?;
    at.list(RecordScanner::location)?;
    for _ in 0..4 {
        // Mode, mtime, uid and gid: a stamp and a varint. The zigzag-encoded mtime has the same
        // shape.
        at.option(|s| s.varints(4))?;
    }

    // Extended attributes, strictly sorted by name.
    let mut last = None;
    for _ in 0..at.varint()? {
        let name = at.bytes()?;
        if last.is_some_and(|l| l >= name) {
            return None;
        }
        last = Some(name);
        at.varints(3)?;
        at.option(|s| s.bytes().map(drop))?;
    }

    // Derived parts: versions, location, merged text and link count.
    at.list(RecordScanner::content)?;
    at.option(RecordScanner::location)?;
    at.merged_text()?;
    at.varint()?;
    Some((id, data.len() - at.0.len()))
}

/// The unread remainder of an encoded record.
struct RecordScanner<'a>(&'a [u8]);

impl<'a> RecordScanner<'a> {
    fn varint(&mut self) -> Option<u64> {
        let mut out = 0u64;
        for shift in (0..64).step_by(7) {
            let b = self.0.split_off_first()?;
            out |= u64::from(b & 0x7f) << shift;
            if b & 0x80 == 0 {
                let shortest = shift == 0 || *b > 0;
                return (shortest && (shift < 63 || *b == 1)).then_some(out);
            }
        }
        None
    }

    fn varints(&mut self, n: usize) -> Option<()> {
        (0..n).try_for_each(|_| self.varint().map(drop))
    }

    fn raw(&mut self, n: usize) -> Option<()> {
        self.0.split_off(..n).map(drop)
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let n = usize::try_from(self.varint()?).ok()?;
        self.0.split_off(..n)
    }

    fn option(&mut self, some: impl Fn(&mut Self) -> Option<()>) -> Option<()> {
        match self.0.split_off_first()? {
            0 => Some(()),
            1 => some(self),
            _ => None,
        }
    }

    fn list(&mut self, each: impl Fn(&mut Self) -> Option<()>) -> Option<()> {
        (0..self.varint()?).try_for_each(|_| each(self))
    }

    fn content(&mut self) -> Option<()> {
        self.varints(3)?;
        // Devices carry a device number, and hard links carry the target id.
        match self.varint()? {
            0..=5 | 9 => {}
            6 | 7 => self.varints(1)?,
            8 => self.varints(2)?,
            _ => return None,
        }
        self.raw(20)?;
        for _ in 0..3 {
            self.list(|s| s.varints(2))?;
        }
        Some(())
    }

    fn merged_text(&mut self) -> Option<()> {
        let times = match self.0.split_off_first()? {
            0 => return Some(()),
            1 => 0,
            2 => 1,
            _ => return None,
        };
        self.raw(20)?;
        self.list(|s| s.varints(2))?;
        self.varints(times)
    }

    fn location(&mut self) -> Option<()> {
        self.varints(5)?;
        self.bytes()?;
        self.option(|s| {
            s.varints(2)?;
            s.bytes().map(drop)
        })
    }
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::{BranchId, Oid};
    use cellfs_base::name::EntryName;
    use cellfs_base::stamp::{Dot, Hlc, Stamp};

    use super::*;
    use crate::record::model::{
        FileKind, FileLocation, FileVersion, LwwRegister, MergedText, Record,
    };

    /// Builds a record from a sequence of random choices.
    fn arbitrary_record(choices: &[u64]) -> Record {
        let mut rest = choices.iter().copied().cycle();
        let mut next = move || rest.next().unwrap_or(0);
        let id = |a: u64, b: u64| FileId { branch: a, n: b };
        let name = |n: u64| EntryName::new(vec![b'n'; usize::try_from(n % 200).unwrap() + 1]);
        let mut stamp = {
            let mut n = 0;
            move |s: u64| {
                n += 1;
                Stamp {
                    hlc: Hlc(s),
                    branch: BranchId(s.rotate_left(n)),
                    seq: s >> (n % 60),
                }
            }
        };
        let dots = |n: u64| -> Vec<Dot> {
            let dot = |i| Dot {
                branch: BranchId(n.wrapping_mul(i)),
                seq: n ^ i,
            };
            (0..n % 4).map(dot).collect()
        };
        let mut r = Record::new(id(next(), next()));
        let mut content = |n: u64| FileVersion {
            stamp: stamp(n),
            kind: match n % 10 {
                0 => FileKind::Dir,
                1 => FileKind::File,
                2 => FileKind::Symlink,
                3 => FileKind::Gitlink,
                4 => FileKind::Fifo,
                5 => FileKind::Socket,
                6 => FileKind::CharDevice(u32::MAX),
                7 => FileKind::BlockDevice(3),
                8 => FileKind::Large,
                _ => FileKind::Link(id(n, !n)),
            },
            blob: Oid::from([7; 20]),
            replaces: dots(n >> 4),
            copy_at: dots(n >> 6),
            unlinked_from: dots(n >> 8),
        };
        for _ in 0..next() % 4 {
            r.content.push(content(next()));
        }
        if next().is_multiple_of(3) {
            for _ in 0..=next() % 3 {
                r.derived.content.push(content(next()));
            }
        }

        let at = Stamp {
            hlc: Hlc(next()),
            branch: BranchId(next()),
            seq: next(),
        };
        let location = |n: u64| FileLocation {
            stamp: at,
            parent: id(n, n >> 40),
            name: name(n).unwrap(),
            prev: n
                .is_multiple_of(2)
                .then(|| (id(!n, n), name(n >> 9).unwrap())),
        };
        for _ in 0..next() % 3 {
            r.location.push(location(next()));
        }
        if next().is_multiple_of(3) {
            r.derived.location = Some(Box::new(location(next())));
        }
        if next().is_multiple_of(3) {
            r.derived.text = Some(Box::new(MergedText {
                blob: Oid::from([9; 20]),
                versions: dots(next()),
                inputs_mtime: next().is_multiple_of(2).then(|| next().cast_signed()),
            }));
        }
        r.derived.links = u32::try_from(next() % 70_000).unwrap();
        let f = &mut r.fields;
        let lww = |value| LwwRegister { stamp: at, value };
        let small = |n: u64| u32::try_from(n >> 32).unwrap();
        f.mode = next().is_multiple_of(2).then(|| lww(small(next())));
        f.uid = next().is_multiple_of(2).then(|| lww(small(next())));
        f.gid = next().is_multiple_of(2).then(|| lww(small(next())));
        let time = LwwRegister {
            stamp: at,
            value: next().cast_signed(),
        };
        f.mtime = next().is_multiple_of(2).then_some(time);
        for n in 0..next() % 3 {
            let value = next().is_multiple_of(2).then(|| vec![b'v'; 300]);
            f.xattrs.insert(
                format!("user.{n}").into_bytes(),
                LwwRegister { stamp: at, value },
            );
        }
        r
    }

    proptest::proptest! {
        #[test]
        fn scanned_length_matches_the_encoding(
            choices in proptest::collection::vec(proptest::prelude::any::<u64>(), 1..60),
        ) {
            let r = arbitrary_record(&choices);
            let mut bytes = postcard::to_vec(&r).unwrap();
            let len = bytes.len();
            bytes.extend_from_slice(b"more");
            assert_eq!(record(&bytes), Some((r.id, len)));
            for cut in 0..len.min(80) {
                assert_eq!(record(&bytes[..cut]), None);
            }
        }
    }
}

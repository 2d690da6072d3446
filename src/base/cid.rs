//! Content identifiers: CIDv1 in base32, the notation of IPFS.
//!
//! | content | codec | hash |
//! |---|---|---|
//! | file content | `raw`, 0x55 | SHA-256, 0x12 |
//! | git object | `git-raw`, 0x78 | SHA-1, 0x11 |
//!
//! A file's id is that of one raw block with all its bytes. `ipfs add --cid-version 1` computes the same id
//! only for a file that fits into one of its blocks, by default 256 KiB.
//!
//! The parser also accepts hexadecimal hashes as printed by `sha256sum` and git.
//!
//! Invariant: formatting and parsing round-trip, and a CID has a single base32 spelling. Starts no
//! threads.

use std::fmt;
use std::str::FromStr;

use data_encoding::{BASE32_NOPAD, HEXLOWER_PERMISSIVE};

use crate::as_text::serialize_as_text;
use crate::id::Oid;

/// Multibase prefix for lowercase base32 without padding.
const BASE32: char = 'b';
const VERSION: u8 = 1;
/// Codec, hash function and digest length.
const RAW_SHA256: [u8; 3] = [0x55, 0x12, 32];
const GIT_SHA1: [u8; 3] = [0x78, 0x11, 20];
/// Length of the longest supported id. Longer text is rejected without parsing.
const TEXT_BYTES_MAX: usize = 64;

/// A content identifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cid {
    /// File content, identified by SHA-256.
    File([u8; 32]),
    /// A git object, identified by object id.
    Git(Oid),
}

/// The text is not a valid content identifier.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid id: {1}")]
pub struct InvalidCid(pub String, pub &'static str);

/// Describes the accepted id formats, for error hints.
pub const ACCEPTED_FORMATS: &str = "an id is a CID that begins with bafkrei (a file) or baf4bcf (a git \
                         object), a SHA-256 of 64 hexadecimal digits, or a git id of 40";

impl Cid {
    /// Encodes version, codec, hash function, digest length and digest.
    fn encode(&self) -> Vec<u8> {
        let (kind, hash) = match self {
            Self::File(sha256) => (RAW_SHA256, &sha256[..]),
            Self::Git(id) => (GIT_SHA1, id.as_slice()),
        };
        let mut out = vec![VERSION];
        out.extend_from_slice(&kind);
        out.extend_from_slice(hash);
        out
    }

    fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let [VERSION, codec, hash, len, digest @ ..] = bytes else {
            return Err("not a version 1 CID");
        };
        let file = || Some(Self::File(digest.try_into().ok()?));
        let git = || Some(Self::Git(Oid::from(<[u8; 20]>::try_from(digest).ok()?)));
        match [*codec, *hash, *len] {
            RAW_SHA256 => file().ok_or("the digest has the wrong length"),
            GIT_SHA1 => git().ok_or("the digest has the wrong length"),
            [0x70, ..] => Err("the CID names a tree of IPFS blocks; read it with `ipfs cat`"),
            [0x55 | 0x78, ..] => Err("the CID uses another hash function"),
            _ => Err("the CID identifies neither a file nor a git object"),
        }
    }

    fn parse(text: &str) -> Result<Self, &'static str> {
        if text.len() > TEXT_BYTES_MAX {
            return Err("too long");
        }
        if let Ok(bytes) = HEXLOWER_PERMISSIVE.decode(text.as_bytes()) {
            if let Ok(sha256) = <[u8; 32]>::try_from(&bytes[..]) {
                return Ok(Self::File(sha256));
            }
            if let Ok(id) = <[u8; 20]>::try_from(&bytes[..]) {
                return Ok(Self::Git(Oid::from(id)));
            }
        }
        let other = "expected a CID starting with b, or a hash of 40 or 64 hex digits";
        let rest = text.strip_prefix(BASE32).ok_or(other)?;
        if rest.bytes().any(|b| b.is_ascii_uppercase()) {
            return Err("a CID must be lowercase");
        }
        let bytes = BASE32_NOPAD.decode(rest.to_ascii_uppercase().as_bytes());
        Self::decode(&bytes.map_err(|_| "invalid base32")?)
    }
}

impl fmt::Display for Cid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = BASE32_NOPAD.encode(&self.encode());
        write!(f, "{BASE32}{}", text.to_ascii_lowercase())
    }
}

impl FromStr for Cid {
    type Err = InvalidCid;

    fn from_str(s: &str) -> Result<Self, InvalidCid> {
        Self::parse(s).map_err(|why| InvalidCid(s.to_owned(), why))
    }
}

serialize_as_text!(Cid);

#[cfg(test)]
mod tests {
    use super::*;

    /// SHA-256 and CID, computed with Python, of an empty file, `hello world\n` and 1 MiB of zeros.
    const FILES: [(&str, &str); 3] = [
        (
            "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
            "bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku",
        ),
        (
            "a948904f2f0f479b8f8197694b30184b0d2ed1c1cd2a1ec0fb85d299a192a447",
            "bafkreifjjcie6lypi6ny7amxnfftagclbuxndqonfipmb64f2km2devei4",
        ),
        (
            "30e14955ebf1352266dc2ff8067e68104607e750abb9d3b36582b8af909fcb58",
            "bafkreibq4fevl27rgurgnxbp7adh42aqiyd6ouflxhj3gzmcxcxzbh6lla",
        ),
    ];
    /// Object id and CID of the empty blob, the blob `hello world\n` and the empty tree.
    const GIT: [(&str, &str); 3] = [
        (
            "e69de29bb2d1d6434b8b29ae775ad8c2e48c5391",
            "baf4bcfhgtxrjxmwr2zbuxczjvz3vvwgc4sgfhei",
        ),
        (
            "3b18e512dba79e4c8300dd08aeb37f8e728b8dad",
            "baf4bcfb3ddsrfw5htzgigag5bcxlg74ookfy3li",
        ),
        (
            "4b825dc642cb6eb9a060e54bf8d69288fbee4904",
            "baf4bcfclqjo4mqwln242ayhfjp4nneui7pxesba",
        ),
    ];

    fn file(hex: &str) -> Cid {
        let bytes = data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap();
        Cid::File(bytes.try_into().unwrap())
    }

    #[test]
    fn ids_match_reference_vectors() {
        for (hex, text) in FILES {
            assert_eq!(file(hex).to_string(), text);
            assert_eq!(text.parse(), Ok(file(hex)));
            assert_eq!(hex.parse(), Ok(file(hex)));
            assert_eq!(hex.to_uppercase().parse(), Ok(file(hex)));
        }
        for (hex, text) in GIT {
            let id = Cid::Git(hex.parse::<Oid>().unwrap());
            assert_eq!(id.to_string(), text);
            assert_eq!(text.parse(), Ok(id));
            assert_eq!(hex.parse(), Ok(id));
        }
        let json = serde_json::to_string(&file(FILES[0].0)).unwrap();
        assert_eq!(json, format!("\"{}\"", FILES[0].1));
        assert_eq!(
            serde_json::from_str::<Cid>(&json).unwrap(),
            file(FILES[0].0)
        );
    }

    #[test]
    fn invalid_ids_are_rejected_with_a_reason() {
        let good = FILES[1].1;
        let why = |text: &str| text.parse::<Cid>().unwrap_err().1;
        assert_eq!(why(""), why("hello"));
        assert_eq!(why(&good.to_uppercase()), why("Bafkrei"));
        assert_eq!(
            why(&good[..good.len() - 10]),
            "the digest has the wrong length"
        );
        assert_eq!(why(&format!("{good}a")), "invalid base32");
        assert_eq!(why(&"b".repeat(1 << 20)), "too long");
        // An IPFS directory CID and a SHA-512 CID.
        let dir = Cid::decode(&[&[1, 0x70, 0x12, 32][..], &[7; 32]].concat());
        assert!(dir.unwrap_err().contains("ipfs cat"));
        let other = Cid::decode(&[&[1, 0x55, 0x13, 64][..], &[7; 64]].concat());
        assert!(other.unwrap_err().contains("another hash"));
        // CIDv0: base58 without a multibase prefix.
        assert!(
            "QmdfTbBqBPQ7VNxZEYEj14VmRuZBkqFbiwReogJgS1zR1n"
                .parse::<Cid>()
                .is_err()
        );
    }

    #[test]
    fn mutated_ids_fail_or_round_trip() {
        let mut texts: Vec<String> = Vec::new();
        let all = FILES.iter().chain(&GIT).flat_map(|(a, b)| [*a, *b]);
        for text in all {
            for n in 0..text.len() {
                texts.push(text[..n].to_owned());
                texts.push(text[n..].to_owned());
                for c in ["\0", "é", "z", "A", "1", "="] {
                    texts.push(format!("{}{c}{}", &text[..n], &text[n + 1..]));
                    texts.push(format!("{}{c}{}", &text[..n], &text[n..]));
                }
            }
        }

        let mut read = 0;
        for t in &texts {
            let Ok(id) = t.parse::<Cid>() else { continue };
            read += 1;
            assert_eq!(id.to_string().parse(), Ok(id));
            assert!(!t.starts_with("bafk") || id.to_string() == *t, "{t}");
        }
        assert!(
            read > 500 && read < texts.len(),
            "{read} of {}",
            texts.len()
        );
    }
}

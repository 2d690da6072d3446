//! Listings by path, as requested and answered over HTTP.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::path::VolumePath;

/// Selects one page of a listing. Names are relative to the listed directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingQuery {
    /// Only names that start with these bytes.
    pub prefix: Vec<u8>,
    /// Only names that sort after these bytes.
    pub after: Vec<u8>,
    /// The most entries on the page.
    pub limit: usize,
    /// Replace each subdirectory with the files below it.
    pub is_recursive: bool,
}

/// The description of a file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryDescription {
    /// `file`, `directory`, `link`, or the name of a special file type.
    #[serde(rename = "type")]
    pub kind: Cow<'static, str>,
    /// The length of the content in bytes.
    pub size: u64,
    /// The modification time in seconds since 1970.
    pub modified: i64,
    /// The version of the entry, without quotes.
    pub etag: String,
}

/// An entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageEntry {
    /// The path from the listed directory.
    pub name: VolumePath,
    /// The entry's type, size and version.
    #[serde(flatten)]
    pub description: EntryDescription,
    /// The permission bits. Only listings that this node has made have them.
    #[serde(skip)]
    pub mode: u32,
}

/// One page of a listing, sorted by the bytes of the names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingPage {
    /// The entries.
    pub entries: Vec<PageEntry>,
    /// Whether further entries follow the last one.
    pub has_more: bool,
    /// The version of the volume that was listed.
    pub version: Option<String>,
}

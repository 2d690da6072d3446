//! The queries about replicas that members send each other. Each response is one postcard value.

use serde::{Deserialize, Serialize};

use crate::base::id::{Oid, VolumeName};
use crate::base::stamp::Dot;
use crate::model::record::model::oid_bytes;
use crate::services::objects::catalog::{CatalogCursor, CatalogEntry};

/// The request kind of a [`ReplicaQuery`].
pub(crate) const KIND_REPLICAS: u8 = 8;
/// Maximum size of a response.
pub(crate) const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The most items in one query. With the longest paths they fit the size limit of a request.
pub(crate) const ITEMS_MAX: usize = 200;

/// A question to a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ReplicaQuery {
    /// Asks for a `ReplicaState` for each item. The member answers as soon as no item is pending,
    /// or after a second.
    Confirm(ReplicaClaim),
    /// Asks for a [`PathVersion`].
    Version { volume: VolumeName, path: Vec<u8> },
    /// Asks for a `CatalogPage`.
    Catalog(CatalogCursor),
}

/// The writes that members are to confirm.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaClaim {
    pub(crate) volume: VolumeName,
    /// The commits that a member needs before any item counts.
    pub(crate) heads: Vec<Dot>,
    pub(crate) items: Vec<ReplicaItem>,
}

/// Something that a set of members is to keep.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ReplicaItem {
    /// The commits alone, which every member keeps.
    Commits,
    /// The content of a large file.
    LargeFile {
        path: Vec<u8>,
        #[serde(with = "oid_bytes")]
        head: Oid,
    },
    /// An object with its content, or the deletion of an object.
    Object(CatalogEntry),
    /// The git-lfs content of a branch or tag, by its SHA-256. Release 0.1.0 refuses the query.
    LfsFile([u8; 32]),
}

/// A member's state of a path.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PathVersion {
    /// The heads of the member's view.
    pub(crate) heads: Vec<Dot>,
    /// The tag of the entry, if the path exists.
    pub(crate) tag: Option<String>,
    pub(crate) is_directory: bool,
    /// Whether all content of the entry is on the member's disk.
    pub(crate) is_complete: bool,
    /// Whether the member would act as a leader.
    pub(crate) takes_writes: bool,
}

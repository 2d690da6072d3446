//! Lets an append follow what other clients have written since the file was opened.

use bytes::Bytes;

use super::tree::require_absence;
use crate::base::precondition::RequestConditions;

/// The most appended bytes that are kept for another attempt.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// The version of a file that a draft has only appended to.
#[derive(Debug)]
pub(super) struct AppendBase {
    /// `None` if the file did not exist.
    tag: Option<String>,
    /// `None` once it has become too long.
    appended: Option<Vec<u8>>,
}

impl AppendBase {
    pub(super) fn new(tag: Option<String>) -> Self {
        let appended = Some(Vec::new());
        Self { tag, appended }
    }

    pub(super) fn with_more(mut self, bytes: &[u8]) -> Self {
        (self.appended).take_if(|it| it.len() + bytes.len() > KEPT_BYTES_MAX);
        (self.appended.iter_mut()).for_each(|it| it.extend_from_slice(bytes));
        self
    }

    /// Returns the conditions under which the draft overwrites nobody's change.
    pub(super) fn conditions(&self) -> RequestConditions {
        match &self.tag {
            None => require_absence(),
            Some(tag) => RequestConditions {
                if_match: Some(vec![tag.clone()]),
                ..RequestConditions::default()
            },
        }
    }

    /// Returns the bytes to append to a newer version, if they are still known.
    pub(super) fn into_appended(self) -> Option<Bytes> {
        self.appended.map(Bytes::from)
    }
}

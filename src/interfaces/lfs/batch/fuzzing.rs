//! The entry for the fuzz target: a request to the git-lfs batch API.

use std::collections::BTreeMap;

use super::{LfsAction, LfsBatchRequest, LfsOperation, LfsPresence, OBJECT_BYTES_MAX, actions};

/// Checks a body, and returns whether it names a valid object.
pub fn check(body: &[u8]) -> bool {
    let Ok(batch) = serde_json::from_slice::<LfsBatchRequest>(body) else {
        return false;
    };
    let is_sha256 = batch.hash_algo.is_none_or(|name| name == "sha256");
    let link = |path: &str| LfsAction {
        href: path.to_owned(),
        header: BTreeMap::new(),
    };
    let mut has_object = false;
    for object in &batch.objects {
        for operation in [LfsOperation::Download, LfsOperation::Upload] {
            let Ok((id, size)) = super::check(object, is_sha256, operation) else {
                continue;
            };
            assert!(id.to_string().eq_ignore_ascii_case(&object.oid));
            assert!(operation == LfsOperation::Download || size <= OBJECT_BYTES_MAX);
            for presence in [LfsPresence::Absent, LfsPresence::Complete(5)] {
                let _may_be_refused = actions(operation, id, size, presence, link);
            }
            has_object = true;
        }
    }
    has_object
}

/// Returns a request as git-lfs sends it.
pub fn seeds() -> Vec<Vec<u8>> {
    let request = serde_json::json!({
        "operation": "upload",
        "transfers": ["basic"],
        "ref": { "name": "refs/heads/main" },
        "objects": [{ "oid": "0a".repeat(32), "size": 5 }],
        "hash_algo": "sha256",
    });
    vec![request.to_string().into_bytes()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_accepted() {
        assert!(seeds().iter().all(|seed| check(seed)));
    }
}

//! The entry for the fuzz target: what a mirror's server answers to a git-lfs batch. Sends no request.

use std::sync::Arc;

use reqwest::header::AUTHORIZATION;
use serde_json::json;

use super::{BatchAnswer, LfsClient, LfsDirection, LfsEndpoint, LfsLink, MirrorAddress};

const ADDRESS: &str = "https://me:secret@example.org/a.git";

/// Checks an answer, and returns whether it has a usable link.
pub fn check(body: &[u8]) -> bool {
    let Ok(answer) = serde_json::from_slice::<BatchAnswer>(body) else {
        return false;
    };
    let address = MirrorAddress::parse(ADDRESS).expect("a valid address");
    let credentials = address.basic_credentials().expect("a password");
    let link = LfsLink {
        href: address.lfs_url().expect("an HTTP address"),
        header: Some([("Authorization".to_owned(), credentials)].into()),
    };
    let api = LfsEndpoint::parse(&link).expect("a valid link");
    let client = LfsClient::new(address, Arc::default());

    let mut has_link = false;
    for entry in &answer.objects {
        for direction in [LfsDirection::Upload, LfsDirection::Download] {
            let Ok(Some(transfer)) = client.read_entry(&api, direction, Some(entry)) else {
                continue;
            };
            for to in transfer.verify.iter().chain([&transfer.content]) {
                let has_ours = to.headers.get(AUTHORIZATION) == api.headers.get(AUTHORIZATION);
                assert!(!has_ours || to.url.origin() == api.url.origin());
                assert_eq!(to.url.scheme(), "https");
            }
            has_link = true;
        }
    }
    has_link
}

/// Returns an answer with links and an error.
pub fn seeds() -> Vec<Vec<u8>> {
    let header = json!({ "Authorization": "Basic bWU6c2VjcmV0" });
    let actions = json!({
        "download": { "href": "https://store.example.org/a?signature=1" },
        "upload": { "href": "https://example.org/a" },
        "verify": { "href": "http://inner.example.org:3000/verify", "header": header },
    });
    let error = json!({ "code": 404, "message": "no secret here" });
    let objects = json!([{ "oid": "0a", "actions": actions }, { "oid": "0b", "error": error }]);
    vec![json!({ "objects": objects }).to_string().into_bytes()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_accepted() {
        assert!(seeds().iter().all(|seed| check(seed)));
    }
}

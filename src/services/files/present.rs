//! What a token that shows only the present must not see in the present files. Pure.
//!
//! The repository of a working tree and the trash of a desktop are ordinary directories, but hold the past.

use cellfs_base::access::AccessGrant;
use cellfs_base::listing::ListingPage;
use cellfs_base::path::VolumePath;

fn holds_past(relative: &[u8]) -> bool {
    let mut names = relative.split(|byte| *byte == b'/');
    names.any(|name| name == b".git" || name == b".Trash" || name.starts_with(b".Trash-"))
}

/// Returns whether a path that the grant covers is withheld. The grant's own path was chosen on purpose.
pub(super) fn is_withheld(grant: &AccessGrant, path: &VolumePath) -> bool {
    let below = path.as_bytes().get(grant.path.as_bytes().len()..);
    grant.terms.present_only && below.is_some_and(holds_past)
}

/// Removes the withheld entries of a page. If only those were on it, returns the name after which to go on.
pub(super) fn filter_page(page: &mut ListingPage) -> Option<Vec<u8>> {
    let last = page
        .entries
        .last()
        .map(|entry| entry.name.as_bytes().to_vec());
    page.entries
        .retain(|entry| !holds_past(entry.name.as_bytes()));
    // The next page would ask for this version, which is the past by then.
    page.version = None;
    last.filter(|_| page.has_more && page.entries.is_empty())
}

//! Checks the manual against the program.

pub(crate) mod examples;
mod ipfs;
pub(crate) mod reference;

use std::path::Path;

pub(crate) fn read_page(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("docs")
        .join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

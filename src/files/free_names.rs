//! Finds free names for the uploads of a link that shows nothing, whose guests must not learn which names are taken.
//!
//! Invariant: two uploads that this node is receiving never get the same name. Threads: the runtime, with reads on blocking threads.

use std::collections::HashSet;
use std::sync::Mutex;

use cellfs_base::id::VolumeName;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;

use super::FilesResult;

/// Later attempts draw their number, so that many equal names do not make the search longer.
const COUNTED_ATTEMPTS: u32 = 20;
/// Leaves room in a name for a number and an extension.
const STEM_BYTES_MAX: usize = 200;
const EXTENSION_BYTES_MAX: usize = 32;

/// Lists a name, and then the names that stand in for it: `scan (2).pdf`, `scan (3).pdf` and so on.
pub(super) fn list_alternatives(name: &EntryName) -> impl Iterator<Item = EntryName> {
    let bytes = name.as_bytes();
    let start = bytes.len().saturating_sub(EXTENSION_BYTES_MAX);
    let dot = (start..bytes.len()).find(|at| bytes[*at] == b'.' && is_extension(&bytes[*at..]));
    let (stem, extension) = bytes.split_at(dot.unwrap_or(bytes.len()));
    let is_boundary = |at: &usize| stem.get(*at).is_none_or(|byte| byte & 0xC0 != 0x80);
    let end = (0..=stem.len().min(STEM_BYTES_MAX)).rfind(is_boundary);

    let drawn = std::iter::repeat_with(|| fastrand::u32(..));
    let numbers = (2..COUNTED_ATTEMPTS).chain(drawn);
    let numbered = numbers.filter_map(move |number| {
        let mark = format!(" ({number})");
        EntryName::new([&stem[..end.unwrap_or(0)], mark.as_bytes(), extension].concat()).ok()
    });
    std::iter::once(name.clone()).chain(numbered)
}

/// Returns whether the end of a name, from a dot on, is its last extension, or one such as `.tar.gz`.
fn is_extension(end: &[u8]) -> bool {
    let after_dot = &end[1..];
    let last = after_dot.strip_prefix(b"tar.").unwrap_or(after_dot);
    !last.contains(&b'.')
}

/// The paths of the uploads that are still arriving.
#[derive(Debug, Default)]
pub(crate) struct ArrivingPaths {
    /// Held during the choice of a path.
    choosing: tokio::sync::Mutex<()>,
    taken: Mutex<HashSet<(VolumeName, VolumePath)>>,
}

/// Keeps other uploads away from a path until the value is dropped.
pub(super) struct PathReservation<'a> {
    all: &'a ArrivingPaths,
    key: (VolumeName, VolumePath),
}

impl ArrivingPaths {
    /// Reserves the path that `choose` returns. It gets the paths that were reserved before it reads the volume, so it
    /// finds each other upload in one of the two.
    pub(super) async fn reserve<F: Future<Output = FilesResult<VolumePath>>>(
        &self,
        volume: &VolumeName,
        choose: impl FnOnce(HashSet<VolumePath>) -> F,
    ) -> FilesResult<PathReservation<'_>> {
        let _choosing = self.choosing.lock().await;
        let taken = lock(&self.taken).clone().into_iter();
        let own = taken.filter(|(of, _)| of == volume).map(|(_, path)| path);
        let key = (volume.clone(), choose(own.collect()).await?);
        lock(&self.taken).insert(key.clone());
        Ok(PathReservation { all: self, key })
    }
}

impl PathReservation<'_> {
    pub(super) fn path(&self) -> &VolumePath {
        &self.key.1
    }
}

impl Drop for PathReservation<'_> {
    fn drop(&mut self) {
        lock(&self.all.taken).remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alternative_keeps_the_extension_and_fits_a_name() {
        let long = "é".repeat(125);
        for (name, second) in [
            ("scan.pdf", "scan (2).pdf".to_owned()),
            ("notes", "notes (2)".to_owned()),
            ("v1.2.tar.gz", "v1.2 (2).tar.gz".to_owned()),
            (
                &format!("{long}.txt"),
                format!("{} (2).txt", "é".repeat(100)),
            ),
        ] {
            let name = EntryName::new(name).unwrap();
            let all = Vec::from_iter(list_alternatives(&name).take(100));
            assert_eq!(all[0], name);
            assert_eq!(all[1].as_bytes(), second.as_bytes());
        }
    }
}

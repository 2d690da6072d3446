//! Reports mistakes in `.gitattributes` files in `cellfs status` and `cellfs conflicts`.
//!
//! The functions block on the repository. A failed check never fails the command.

use cellfs_base::readable::format_bytes;
use cellfs_base::sync::lock;
use cellfs_volume::Volume;
use cellfs_volume::rules::attribute_scan::{WARNINGS_MAX, check_merge_encoding};

use super::VolumeService;
use super::reports::PathConflict;

/// For less, a conversion is not worth what it changes.
const SUGGESTED_MEDIA_BYTES: u64 = 50_000_000;

impl VolumeService {
    /// Describes the mistakes in the `.gitattributes` files of a volume.
    pub fn attribute_warnings(&self, volume: &Volume) -> Vec<String> {
        let name = volume.name();
        let view = volume.view();
        let mut scanners = lock(&self.state.attribute_scanners);
        let found = scanners.entry(name.clone()).or_default().scan(&view);
        let found =
            found.inspect_err(|error| tracing::debug!(%error, "cannot check .gitattributes"));
        found
            .iter()
            .flatten()
            .map(|warning| format!("volume {name}: {warning}"))
            .collect()
    }

    /// Advises a conversion if a volume has many photos, or the like, of which every node must keep a copy.
    pub fn suggest_media_rule(&self, volume: &Volume) -> Option<String> {
        let mut scanners = lock(&self.state.attribute_scanners);
        let scanner = scanners.entry(volume.name().clone()).or_default();
        let bytes = scanner.measure_small_media(volume).ok()?;
        let name = self.name_of(volume.name());
        (bytes >= SUGGESTED_MEDIA_BYTES).then(|| {
            format!(
                "volume {name}: every node keeps {} of photos, sound or video, because the files are small; see: \
                 cellfs volume convert --media --dry-run --volume {name}",
                format_bytes(bytes)
            )
        })
    }

    /// Describes the mistakes and file encodings that can be the cause of conflicts.
    pub fn conflict_warnings(&self, volume: &Volume, conflicts: &[PathConflict]) -> Vec<String> {
        let mut warnings = self.attribute_warnings(volume);
        let of_files = conflicts.iter().filter(|conflict| conflict.store.is_none());
        for conflict in of_files.take(WARNINGS_MAX) {
            if let Ok(Some(why)) = check_merge_encoding(volume, conflict.path.as_bytes()) {
                warnings.push(format!("{}: {why}", conflict.path));
            }
        }
        warnings
    }
}

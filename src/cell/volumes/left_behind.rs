//! Warns of the files that did not follow when a push renamed their directory, or that their `.gitignore` has left.
//! Blocks.

use cellfs_volume::Volume;

/// The most files that are named for a volume.
const NAMED_MAX: usize = 20;

/// Returns the warnings for `cellfs status`.
pub fn list_warnings(volume: &Volume) -> Vec<String> {
    let mut warnings = describe_unmoved_files(volume);
    warnings.extend(describe_orphans(volume));
    warnings
}

fn describe_orphans(volume: &Volume) -> Option<String> {
    let name = volume.name();
    let orphans = match volume.export.list_orphans(NAMED_MAX + 1) {
        Ok(orphans) => orphans,
        Err(error) => {
            return Some(format!(
                "volume {name}: cannot list the files whose .gitignore is missing: {error}"
            ));
        }
    };
    let example = &orphans.first()?.ignore_file;
    let named = orphans.iter().take(NAMED_MAX);
    let mut list = Vec::from_iter(named.map(|orphan| orphan.path.to_string())).join(", ");
    if orphans.len() > NAMED_MAX {
        list += " and more";
    }
    Some(format!(
        "volume {name}: these files stay out of clones, because their .gitignore was removed or \
         moved away, or now names another path: {list}. Meanwhile, removing a pattern releases no \
         other file. Remove them, or name them in a .gitignore before you move them. To publish them, \
         create or edit {example} without their patterns"
    ))
}

fn describe_unmoved_files(volume: &Volume) -> Vec<String> {
    let name = volume.name();
    let paths = match volume.pushes.list_left_behind() {
        Ok(paths) if paths.is_empty() => return Vec::new(),
        Ok(paths) => paths,
        Err(error) => {
            return vec![format!(
                "volume {name}: cannot list the files that pushes have left behind: {error}"
            )];
        }
    };
    let named = paths.iter().take(NAMED_MAX).map(ToString::to_string);
    let mut list = Vec::from_iter(named).join(", ");
    if paths.len() > NAMED_MAX {
        list += &format!(" and {} more", paths.len() - NAMED_MAX);
    }
    vec![format!(
        "volume {name}: a push renamed a directory, and these files stayed behind: {list}. At the \
         new path, .gitignore would not hide them, a further link or token would reach them, or the \
         name is taken. Move or remove them"
    )]
}

//! Warns of the files that did not follow when a push renamed their directory. Blocks.

use cellfs_volume::Volume;

/// The most files that are named for a volume.
const NAMED_MAX: usize = 20;

/// Returns the warnings for `cellfs status`.
pub fn list_warnings(volume: &Volume) -> Vec<String> {
    let name = volume.name();
    let paths = match volume.pushes().list_left_behind() {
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
         name is taken. Clones may get those that no .gitignore names; move or remove them"
    )]
}

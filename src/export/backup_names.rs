//! Tells from names alone which files hold another version of a file. Exported ids depend on every result. Pure.

/// What editors and tools append to the name of a backup or of an unfinished version.
const BACKUP_MARKS: [&str; 7] = ["~", ".~1~", ".bak", ".old", ".orig", ".tmp", "_original"];
/// What vim appends to the names of its files, after it has given them a leading dot.
const VIM_MARKS: [&str; 3] = [".swp", ".swo", ".un~"];

/// Lists the names of the files of which a file is plainly a backup, a swap file or an unfinished version.
pub(super) fn list_originals(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let strip = move |mark: &&str| name.strip_suffix(mark.as_bytes());
    let of_vim = VIM_MARKS.iter().filter_map(strip);
    let undotted = of_vim.clone().filter_map(|stem| stem.strip_prefix(b"."));
    let all = BACKUP_MARKS
        .iter()
        .filter_map(strip)
        .chain(of_vim)
        .chain(undotted);
    all.filter(|original| !original.is_empty())
}

/// Lists the names of the files of which a file may be a backup, a swap file or the next version.
pub(super) fn list_save_partners(name: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let backups = BACKUP_MARKS
        .iter()
        .map(move |mark| [name, mark.as_bytes()].concat());

    // Programs append a mark to the original's name, and may put a dot or a number sign before it.
    let starts = 0..=usize::from(matches!(name.first(), Some(b'.' | b'#')));
    let originals = starts.flat_map(move |start| {
        let ends = (start + 1..name.len()).filter(move |end| b".~#_".contains(&name[*end]));
        ends.map(move |end| name[start..end].to_vec())
    });
    backups.chain(originals)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_mark_makes_a_backup() {
        for (name, originals) in [
            (".env~", &[".env"][..]),
            (".env.tmp", &[".env"]),
            (".key.swp", &[".key", "key"]),
            (".env.example", &[]),
            (".tmp", &[]),
        ] {
            let expected = originals.iter().map(|name| name.as_bytes());
            assert!(list_originals(name.as_bytes()).eq(expected), "{name}");
        }
    }
}

//! Recognizes the files that programs create beside a document, and remove when they are done.
//!
//! Such a file keeps a deleted directory only while the file exists (merge rule 6). Only the author
//! of a change asks, so the names may change without a new version of the merge rules. Pure.

use bstr::ByteSlice;
use cellfs_base::name::EntryName;

use crate::record::model::FileKind;

/// Emacs, Microsoft Office, LibreOffice, GLib, the NFS and FUSE clients, macOS and `mktemp`.
const PREFIXES: [&str; 10] = [
    ".#",
    "~",
    ".~",
    ".goutputstream-",
    ".nfs",
    ".fuse_hidden",
    "._",
    ".tmp",
    "tmp.",
    "temp.",
];
const SUFFIXES: [&str; 19] = [
    "~",
    ".tmp",
    ".temp",
    ".lock",
    ".lck",
    ".pid",
    ".part",
    ".partial",
    ".crdownload",
    ".crswap",
    ".swap",
    ".kate-swp",
    ".laccdb",
    "-journal",
    "-wal",
    "-shm",
    "___jb_tmp___",
    "___jb_old___",
    ".ds_store",
];
/// The least number of random characters that `mkstemp` appends.
const RANDOM_CHARS_MIN: usize = 6;

/// Returns whether an entry of this type and name is a swap, lock, backup or other temporary file.
pub(super) fn is_temporary(kind: FileKind, name: &EntryName) -> bool {
    if kind == FileKind::Dir {
        return false;
    }
    let name = name.as_bytes().to_ascii_lowercase();
    match name.as_slice() {
        // vim counts down from `.swp`, and tests whether it may write with the file `4913`.
        [.., b'.', b's', b'w', b'g'..=b'p' | b'x'] | b"4913" | [b'#', .., b'#'] => true,
        [b't', b'm', b'p', rest @ ..] | [b's', b'e', b'd', rest @ ..]
            if rest.len() >= RANDOM_CHARS_MIN && !rest.contains(&b'.') =>
        {
            true
        }
        _ => {
            PREFIXES.iter().any(|prefix| name.starts_with_str(prefix))
                || SUFFIXES.iter().any(|suffix| name.ends_with_str(suffix))
                || name.contains_str(".tmp.")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_files_differ_from_documents_and_directories() {
        let name = |text: &str| EntryName::new(text).expect("a name");
        let temporary = ".f.swp .f.swo 4913 f~ #f# .#f .~lock.a.odt# ~$a.docx ~WRL0001.TMP \
                         tmp.Xa81LmnOpq tmpq_1x9abc sedAb3xYz a.tmp.412 a.db-journal .DS_Store";
        for text in temporary.split_whitespace() {
            assert!(is_temporary(FileKind::File, &name(text)), "{text}");
            assert!(!is_temporary(FileKind::Dir, &name(text)), "{text}");
        }
        for text in ["notes.txt", ".env", "movie.swf", "tmpl.html", "sedan", "#1"] {
            assert!(!is_temporary(FileKind::File, &name(text)), "{text}");
        }
    }
}

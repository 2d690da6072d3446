//! Recognizes the names that programs give to the extra files of a save. All functions are pure.
//!
//! The export has lists of its own, because the ids of its commits depend on them.

use crate::database_name;
use bstr::ByteSlice;
use cellfs_base::path::VolumePath;

use crate::syncthing::CONFLICT_INFIX;

// In a pattern, the star stands for the document's name or for any other text.

/// An earlier version of the document. exiftool writes `NAME_original`.
const EARLIER_VERSIONS: &str = "*~ *_original *.save";
/// A lock, an undo history or unsaved changes.
const WORKING_FILES: &str = "*.un~ *.kate-swp *___jb_tmp___ *___jb_old___ #*# .#*";
/// A file that its program will rename. exiftool writes `NAME_exiftool_tmp`, and metaflac `NAME.metadata_edit`.
const TEMPORARY_FILES: &str = "*.new *.temp *_tmp *-tmp *.metadata_edit";
/// Other files that get their real name when complete. Blender, for example, saves through `NAME@`.
const UNFINISHED_FILES: &str = "tmp* *tmp *.TMP *~ *@ *_ *# *$ *+ *= *.lock *.part *.partial *.filepart \
                                *.crdownload *.download *.swap *.crswap *.incomplete";
/// Words that editors and tools add to the name of a backup.
const BACKUP_WORDS: &str = "bak backup old orig original save swp temp tmp";

/// Begins the name under which an adoption copies a file. Even a protected volume lets such a file go.
pub const ADOPTION_PREFIX: &str = "cellfs-adopting-";

/// Returns what the star stands for, in each pattern that matches a name.
fn match_patterns<'a>(patterns: &'a str, name: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    patterns.split(' ').filter_map(move |pattern| {
        let (prefix, suffix) = pattern.split_once('*')?;
        name.strip_prefix(prefix.as_bytes())?
            .strip_suffix(suffix.as_bytes())
    })
}

/// Programs hide an extra file behind a dot, unless the document's name has the dot already.
fn with_and_without_dot(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::once(name).chain(name.strip_prefix(b"."))
}

/// Returns the names of the documents for which an editor would create the file `name`.
pub fn companion_originals(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let marked = match_patterns(EARLIER_VERSIONS, name).chain(match_patterns(WORKING_FILES, name));
    // vim counts down from `.swp` for further swap files, and tests the directory with `.swx`.
    let swapped = match name {
        [original @ .., b'.', b's', b'w', b'g'..=b'p' | b'x'] => Some(original),
        _ => None,
    };
    marked.chain(swapped).flat_map(with_and_without_dot)
}

/// Returns whether a companion file holds an earlier version of its document.
#[must_use]
pub fn is_earlier_version(name: &[u8]) -> bool {
    match_patterns(EARLIER_VERSIONS, name).next().is_some()
}

/// Returns whether `to` is `name` with the mark of a backup. The same name in another directory, a
/// rotated log and a name with a date are all the document's new name.
#[must_use]
pub fn is_backup_name(name: &[u8], to: &[u8]) -> bool {
    // Syncthing puts its mark before the extension.
    let stem = name.rsplit_once_str(".").map_or(name, |(stem, _)| stem);
    if to
        .strip_prefix(stem)
        .is_some_and(|rest| rest.starts_with_str(CONFLICT_INFIX))
    {
        return true;
    }

    let Some(start) = to.find(name) else {
        return false;
    };
    let (prefix, rest) = to.split_at(start);
    let suffix = rest.strip_prefix(name).unwrap_or(rest);
    let is_backup_word = |word: &[u8]| {
        BACKUP_WORDS
            .split(' ')
            .any(|w| word.eq_ignore_ascii_case(w.as_bytes()))
    };
    let mut words = suffix.split(|byte| !byte.is_ascii_alphabetic());
    matches!(prefix.first(), Some(b'.' | b'#' | b'~'))
        || suffix.contains(&b'~')
        || words.any(is_backup_word)
}

/// Returns whether a rename only gives a name a number or a date, or changes them, as the rotation of a log does.
#[must_use]
pub fn is_rotated_name(name: &[u8], to: &[u8]) -> bool {
    let is_separator = |letter| matches!(letter, '.' | '-' | '_');
    let is_of_suffix = |letter: char| letter.is_ascii_digit() || is_separator(letter);
    let stem = name.trim_end_with(is_of_suffix);
    let has_suffix = match to.strip_prefix(stem) {
        Some([first, .., last]) => is_separator(char::from(*first)) && last.is_ascii_digit(),
        _ => false,
    };
    // A temporary file often has the final name and a process id.
    has_suffix && to.trim_end_with(is_of_suffix) == stem && !name.starts_with(to)
}

/// Returns whether `to` may be a backup of `name`. Office programs draw a temporary name, and Blender appends a digit.
/// Such a name counts only if a temporary file that existed already takes the place of the document.
pub(super) fn may_be_backup_name(name: &[u8], to: &[u8]) -> bool {
    is_backup_name(name, to)
        || is_temporary_name(to)
        || matches!(to.strip_prefix(name), Some([b'0'..=b'9']))
}

/// Returns whether a word looks like the part of a name that `mkstemp` fills in.
fn is_random(word: &[u8]) -> bool {
    let is_odd_pair = |pair: &[u8]| {
        matches!(
            pair,
            [b'a'..=b'z', b'A'..=b'Z']
                | [b'A'..=b'Z', b'A'..=b'Z', b'a'..=b'z']
                | [b'0'..=b'9', b'a'..=b'z' | b'A'..=b'Z']
        )
    };
    word.iter().all(u8::is_ascii_alphanumeric)
        && word.windows(2).chain(word.windows(3)).any(is_odd_pair)
}

/// Returns whether a name is the default of `mktemp` or of Python's `tempfile`, with any extension.
fn is_default_template(name: &[u8]) -> bool {
    let mut words = name.split(|byte| *byte == b'.');
    let is_of_python = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
    match (words.next(), words.next()) {
        (Some(b"tmp"), Some(random)) => {
            random.len() == 10 && random.iter().all(u8::is_ascii_alphanumeric)
        }
        (Some([b't', b'm', b'p', random @ ..]), _) => {
            random.len() == 8 && random.iter().all(is_of_python)
        }
        _ => false,
    }
}

/// Returns whether a name is of the kind that a program makes up for one save, and never uses again.
#[must_use]
pub fn is_generated_name(name: &[u8]) -> bool {
    match (name.rsplit_once_str("."), name) {
        _ if is_default_template(name) => true,
        (Some((_, extension)), _) => {
            extension.starts_with(b"goutputstream-")
                || (6..=10).contains(&extension.len()) && is_random(extension)
        }
        (None, [b's', b'e', b'd', random @ ..]) => random.len() == 6,
        (None, [b't', b'm', b'p', random @ ..]) => random.len() >= 6,
        // `perl -i`
        (None, _) => name.len() == 8 && is_random(name),
    }
}

/// Returns whether a name is of the kind that programs choose for a file that they will rename.
#[must_use]
pub fn is_temporary_name(name: &[u8]) -> bool {
    let mut extensions = name.split(|byte| *byte == b'.').skip(1);
    is_generated_name(name)
        || name == b"tmp"
        || match_patterns(TEMPORARY_FILES, name).next().is_some()
        || extensions.any(|extension| extension.starts_with(b"tmp") && extension != b"tmpl")
}

/// Returns whether a file of this name is likely to be renamed to the name of a document.
#[must_use]
pub fn is_unfinished_name(name: &[u8]) -> bool {
    is_temporary_name(name) || match_patterns(UNFINISHED_FILES, name).next().is_some()
}

/// Returns whether programs create and delete a file at this path in their ordinary work.
#[must_use]
pub fn is_transient_path(path: &VolumePath) -> bool {
    let names = path.names();
    let Some((name, dirs)) = names.split_last() else {
        return false;
    };
    let bytes = name.as_bytes();
    let is_in_git = dirs.iter().any(|dir| dir.as_bytes().ends_with(b".git"));
    is_temporary_name(bytes)
        || companion_originals(bytes).next().is_some()
        || database_name(name).is_some()
        || is_in_git && bytes.ends_with(b".lock")
        || bytes.starts_with(b".~lock.")
        // vim tests whether it may create files.
        || bytes == b"4913"
}

/// Returns the names that a temporary file such as `.env.tmp` may be meant for.
pub fn temporary_originals(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let end = if is_temporary_name(name) {
        name.len()
    } else {
        0
    };
    let marks = (1..end).filter(move |at| matches!(name[*at], b'.' | b'_' | b'-'));
    marks.flat_map(move |at| with_and_without_dot(&name[..at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_taggers_lead_to_their_original() {
        for (name, original) in [
            ("a.jpg_exiftool_tmp", "a.jpg"),
            ("a.flac.metadata_edit", "a.flac"),
        ] {
            let mut originals = temporary_originals(name.as_bytes());
            assert!(
                originals.any(|found| found == original.as_bytes()),
                "{name}"
            );
        }
        assert!(companion_originals(b"a.jpg_original").eq([b"a.jpg"]));
        assert_eq!(temporary_originals(b"a.jpg_copy").count(), 0);
    }

    #[test]
    fn files_of_editors_lead_to_their_document() {
        let leads_to = |name: &str, original: &str| {
            companion_originals(name.as_bytes()).any(|candidate| candidate == original.as_bytes())
        };
        for name in ".env~ .env.swp .env.swo ..env.swp .env.un~ #.env# .#.env".split(' ') {
            assert!(leads_to(name, ".env"), "{name}");
        }
        assert!(leads_to(".key.pem.swp", "key.pem"));
        for name in [".env", ".env.example", ".env.swf", ".env.local"] {
            assert!(!leads_to(name, ".env"), "{name}");
        }
    }

    #[test]
    fn only_a_number_or_a_date_marks_a_rotation() {
        let is_rotation = |from: &str, to: &str| is_rotated_name(from.as_bytes(), to.as_bytes());
        assert!(is_rotation("app.log", "app.log.1"));
        assert!(is_rotation("app.log.9", "app.log.10"));
        assert!(is_rotation("app.log", "app.log-2026-01-31_12"));
        assert!(!is_rotation("part-1.4711", "part-1"));
        assert!(!is_rotation("song", "song.mp3"));
        assert!(!is_rotation("app.log.1", "app.log"));
    }

    #[test]
    fn temporary_names_differ_from_documents() {
        let temporary = "sedAb3xYz tmpq_1x9abc tmp.Xa81LmnOpq .env.tmp .env.new .env.tmp.412 \
                         .env.k3JdQa XXa1bQrT .tmpAbCdEf .goutputstream-4Q2ZK1 \
                         tmp.abcdefghij tmp.Xa81LmnOpq.json tmpq_1x9abc.json";
        for name in temporary.split_whitespace() {
            assert!(is_temporary_name(name.as_bytes()), "{name}");
        }
        let documents = "notes.txt new new.txt .env.sample .env.example Makefile README \
                         page.tmpl data.sqlite3 tmpl.html sedan";
        for name in documents.split_whitespace() {
            assert!(!is_temporary_name(name.as_bytes()), "{name}");
        }
        assert!(temporary_originals(b".key.pem.k3JdQa").any(|candidate| candidate == b"key.pem"));
        assert_eq!(temporary_originals(b".env.example").count(), 0);
    }
}

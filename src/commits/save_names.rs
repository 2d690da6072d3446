//! Recognizes the names that programs give to the extra files of a save. All functions are pure.

use bstr::ByteSlice;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::databases::database_name;

/// The prefix and suffix that editors put around a document's name for a backup, a lock, an undo
/// history or unsaved changes.
const COMPANION_MARKS: [(&str, &str); 9] = [
    ("", "~"),
    // exiftool
    ("", "_original"),
    ("", ".un~"),
    ("", ".save"),
    ("", ".kate-swp"),
    ("", "___jb_tmp___"),
    ("", "___jb_old___"),
    ("#", "#"),
    (".#", ""),
];

/// Endings of files that get their real name when complete, beside those of temporary names.
const UNFINISHED_SUFFIXES: [&str; 9] = [
    ".lock",
    ".part",
    ".partial",
    ".filepart",
    ".crdownload",
    ".download",
    ".swap",
    ".crswap",
    ".incomplete",
];
/// No document's name ends in one of these marks. Blender, for example, saves through `NAME@`.
const UNFINISHED_MARKS: &[u8] = b"~@_#$+=";

/// Begins the name under which an adoption copies a file. Even a protected volume lets such a file go.
pub const ADOPTION_PREFIX: &str = "cellfs-adopting-";

/// Programs hide an extra file behind a dot, unless the document's name has the dot already.
fn with_and_without_dot(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::once(name).chain(name.strip_prefix(b"."))
}

/// Returns the names of the documents for which an editor would create the file `name`.
pub fn companion_originals(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let marked = COMPANION_MARKS.iter().filter_map(move |(prefix, suffix)| {
        name.strip_prefix(prefix.as_bytes())?
            .strip_suffix(suffix.as_bytes())
    });
    // vim counts down from `.swp` for further swap files, and tests the directory with `.swx`.
    let swapped = match name {
        [original @ .., b'.', b's', b'w', b'g'..=b'p' | b'x'] => Some(original),
        _ => None,
    };
    marked.chain(swapped).flat_map(with_and_without_dot)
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
pub fn is_temporary_name(name: &[u8]) -> bool {
    let mut extensions = name.split(|byte| *byte == b'.').skip(1);
    is_generated_name(name)
        || name == b"tmp"
        || name.ends_with(b".new")
        || name.ends_with(b".temp")
        // exiftool writes `NAME_exiftool_tmp`, and metaflac `NAME.metadata_edit`.
        || name.ends_with(b"_tmp")
        || name.ends_with(b"-tmp")
        || name.ends_with(b".metadata_edit")
        || extensions.any(|extension| extension.starts_with(b"tmp") && extension != b"tmpl")
}

/// Returns whether a file of this name is likely to be renamed to the name of a document.
pub fn is_unfinished_name(name: &[u8]) -> bool {
    is_temporary_name(name)
        || name.starts_with(b"tmp")
        || name.ends_with(b"tmp")
        || name.ends_with(b".TMP")
        || name
            .last()
            .is_some_and(|last| UNFINISHED_MARKS.contains(last))
        || UNFINISHED_SUFFIXES
            .iter()
            .any(|suffix| name.ends_with_str(suffix))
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

//! Recognizes the files that programs write at random places. Pure.

/// The endings of databases and disk images.
const EXTENSIONS: [&str; 22] = [
    "db", "db3", "dbf", "duckdb", "fdb", "ibd", "mdb", "mdf", "sqlite", "sqlite3", "wt", "hdd",
    "img", "qcow", "qcow2", "qed", "raw", "vdi", "vhd", "vhdx", "vmdk", "dmg",
];
/// Their signatures, with the offset of each.
const SIGNATURES: [(usize, &[u8]); 12] = [
    (0, b"SQLite format 3\0"),
    (8, b"DUCK"),
    (0, b"QFI\xfb"),
    (0, b"KDMV"),
    (0, b"vhdxfile"),
    (0, b"conectix"),
    (0, b"<<< "),
    (0, b"LUKS\xba\xbe"),
    (0, b"XFSB"),
    (510, b"\x55\xaa"),
    (512, b"EFI PART"),
    // The superblock of ext2 to ext4.
    (1080, b"\x53\xef"),
];
/// So much of a file is enough for the signatures.
pub const SIGNATURE_BYTES: u32 = 1082;

/// Returns whether a file is a database or a disk image, by its name or its beginning.
pub fn is_written_at_random(name: &[u8], header: &[u8]) -> bool {
    let extension = name.rsplit(|byte| *byte == b'.').next();
    let extension = extension.filter(|extension| extension.len() < name.len());
    let has_extension = |known: &&str| {
        extension.is_some_and(|extension| extension.eq_ignore_ascii_case(known.as_bytes()))
    };
    let has_signature = |(at, signature): &(usize, &[u8])| {
        header
            .get(*at..)
            .is_some_and(|rest| rest.starts_with(signature))
    };
    EXTENSIONS.iter().any(has_extension) || SIGNATURES.iter().any(has_signature)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_and_disk_images_are_known_by_name_or_signature() {
        let mut ext4 = vec![0; SIGNATURE_BYTES as usize];
        ext4[1080..].copy_from_slice(b"\x53\xef");
        assert!(is_written_at_random(b"guest.QCOW2", b""));
        assert!(is_written_at_random(b"places", b"SQLite format 3\0..."));
        assert!(is_written_at_random(b"disk", &ext4));
        assert!(!is_written_at_random(b"img", b"text"));
        assert!(!is_written_at_random(b"film.db.mp4", &ext4[1..]));
    }
}

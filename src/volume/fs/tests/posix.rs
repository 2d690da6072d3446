//! Tests of ACL merging, sparse files, range copies and inode stability.

use super::*;
use crate::fs::{SeekTarget, SetXattrMode, errno};

const ACCESS: &[u8] = b"system.posix_acl_access";

/// Encodes an ACL with a single named user.
fn encode_acl(owner: u16, user: u16, group: u16, mask: u16, others: u16) -> Vec<u8> {
    let mut out = 2u32.to_le_bytes().to_vec();
    let none = u32::MAX;
    for (tag, perm, id) in [
        (1u16, owner, none),
        (2, user, 1000),
        (4, group, none),
        (16, mask, none),
        (32, others, none),
    ] {
        out.extend(tag.to_le_bytes());
        out.extend(perm.to_le_bytes());
        out.extend(id.to_le_bytes());
    }
    out
}

fn chmod(f: &VolumeFs, path: &str, mode: u32) {
    let set = SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    };
    f.setattr(walk(f, path), set).unwrap();
}

fn shown(f: &VolumeFs, path: &str) -> (u32, Option<Vec<u8>>) {
    let ino = walk(f, path);
    let mode = f.getattr(ino).unwrap().attr.mode;
    (mode, f.xattr(ino, ACCESS).ok())
}

/// In either order, the nodes converge and the mode agrees with the ACL.
#[test]
fn concurrent_setfacl_and_chmod_stay_consistent() {
    let dir = tempfile::tempdir().unwrap();
    let home = |n: &str| dir.path().join(n);
    let a = volume(&home("a"), 1);
    let b = volume(&home("b"), 2);
    let fa = fs(&a);
    let fb = fs(&b);
    for name in ["x", "y", "z"] {
        put(&fa, name, name);
    }

    let set = |f: &VolumeFs, name: &str, acl: &[u8]| {
        f.set_xattr(walk(f, name), ACCESS, acl, SetXattrMode::Any)
            .unwrap();
    };
    set(&fa, "z", &encode_acl(6, 6, 4, 6, 0));
    sync(&a, &b);
    assert_eq!(shown(&fb, "z").0, 0o660);
    // x: chmod is later. y: setfacl is later. z: the ACL is removed concurrently with a chmod.
    set(&fa, "x", &encode_acl(6, 6, 4, 6, 0));
    a.flush_all().unwrap();
    chmod(&fb, "x", 0o604);
    chmod(&fb, "y", 0o604);
    chmod(&fb, "z", 0o640);
    b.flush_all().unwrap();
    set(&fa, "y", &encode_acl(7, 6, 5, 7, 1));
    fa.remove_xattr(walk(&fa, "z"), ACCESS).unwrap();
    sync(&a, &b);
    for f in [&fa, &fb] {
        assert_eq!(shown(f, "x"), (0o604, Some(encode_acl(6, 6, 4, 0, 4))));
        assert_eq!(shown(f, "y"), (0o771, Some(encode_acl(7, 6, 5, 7, 1))));
        assert_eq!(shown(f, "z"), (0o640, None));
    }

    // Setting the currently reported ACL is a no-op.
    let before = a.journal.last();
    set(&fa, "x", &encode_acl(6, 6, 4, 0, 4));
    assert_eq!(a.journal.last(), before);
    // A minimal ACL removes the stored ACL.
    let bits = [
        &encode_acl(6, 0, 4, 0, 0)[..12],
        &encode_acl(6, 0, 4, 0, 0)[20..28],
        &encode_acl(6, 0, 4, 0, 4)[36..],
    ];
    set(&fa, "x", &bits.concat());
    assert_eq!(shown(&fa, "x"), (0o644, None));
    sync(&a, &b);
    assert_eq!(shown(&fb, "x"), (0o644, None));
    a.stop().unwrap();
    b.stop().unwrap();
}

#[test]
fn acls_are_validated_and_count_towards_xattr_limit() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    put(&f, "f", "f");
    let ino = walk(&f, "f");
    let no = |name: &[u8], value: &[u8]| {
        errno(
            &f.set_xattr(ino, name, value, SetXattrMode::Any)
                .unwrap_err(),
        )
    };
    let good = encode_acl(7, 7, 7, 7, 7);
    assert_eq!(no(ACCESS, b""), libc::EINVAL);
    assert_eq!(no(ACCESS, &good[..good.len() - 1]), libc::EINVAL);
    assert_eq!(no(b"system.posix_acl_default", &good), libc::EINVAL);
    assert_eq!(no(b"system.posix_acl_", &good), libc::EOPNOTSUPP);
    let most = vec![0; (16 << 10) - 6];
    f.set_xattr(ino, b"user.x", &most, SetXattrMode::Any)
        .unwrap();
    assert_eq!(no(ACCESS, &good), libc::ENOSPC);
    f.set_xattr(ino, b"user.x", b"", SetXattrMode::Any).unwrap();
    f.set_xattr(ino, ACCESS, &good, SetXattrMode::Create)
        .unwrap();
    assert_eq!(
        f.xattrs(ino, false).unwrap(),
        [ACCESS, b"\0user.x\0"].concat()
    );
    f.remove_xattr(ino, ACCESS).unwrap();
    f.remove_xattr(ino, ACCESS).unwrap();
    v.stop().unwrap();
}

#[test]
fn holes_are_reported_after_the_last_writer_closes() {
    const MIB: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    let ino = f.create(ROOT_INO, b"f", 0o600, ME).unwrap().ino;
    f.write(ino, 4 * MIB, &[1; 4096]).unwrap();
    let set = SetAttr {
        size: Some(8 * MIB),
        ..SetAttr::default()
    };
    f.setattr(ino, set).unwrap();
    let blocks = f.getattr(ino).unwrap().blocks;
    assert!((8..=64).contains(&blocks), "{blocks} blocks");
    let seek = |f: &VolumeFs, what, at| f.seek(ino, 0, what, at).map_err(|e| errno(&e));
    // Holes are hidden while a writer may have dirty mapped pages.
    assert_eq!(seek(&f, SeekTarget::Data, 5), Ok(5));
    assert_eq!(seek(&f, SeekTarget::Hole, 5), Ok(8 * MIB));
    assert_eq!(seek(&f, SeekTarget::Hole, 8 * MIB), Err(libc::ENXIO));
    let g = f.clone();
    let found = v.while_quiescent(move || {
        g.release(ino, true);
        let at = 4 * MIB;
        [
            g.seek(ino, 0, SeekTarget::Data, 5).unwrap() == at,
            g.seek(ino, 0, SeekTarget::Hole, 5).unwrap() == 5,
            g.seek(ino, 0, SeekTarget::Hole, at).unwrap() == at + 4096,
            errno(&g.seek(ino, 0, SeekTarget::Data, 5 * MIB).unwrap_err()) == libc::ENXIO,
            errno(&g.seek(ino, 0, SeekTarget::Hole, 8 * MIB).unwrap_err()) == libc::ENXIO,
        ]
    });
    assert_eq!(found.unwrap(), [true; 5]);
    // Committed content has no holes.
    v.flush_all().unwrap();
    let again = walk(&f, "f");
    let seek = |what, at| f.seek(again, 0, what, at).map_err(|e| errno(&e));
    let data = seek(SeekTarget::Data, 4 * MIB).unwrap();
    assert_eq!(data, 4 * MIB);
    assert_eq!(seek(SeekTarget::Data, 9 * MIB), Err(libc::ENXIO));
    let no = f.seek(ROOT_INO, 0, SeekTarget::Data, 0).unwrap_err();
    assert_eq!(errno(&no), libc::EISDIR);
    v.stop().unwrap();
}

#[test]
fn a_range_is_copied_within_files_and_between_them() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    let bytes: Vec<u8> = (0..3_000_000u32).flat_map(u32::to_le_bytes).collect();
    let from = f.create(ROOT_INO, b"from", 0o600, ME).unwrap().ino;
    for (i, piece) in bytes.chunks(1 << 20).enumerate() {
        f.write(from, (i as u64) << 20, piece).unwrap();
    }

    let to = f.create(ROOT_INO, b"to", 0o600, ME).unwrap().ino;
    let all = bytes.len() as u64;
    let copied = f.copy_range(from, 0, 0, to, 7, all + 5).unwrap();
    assert_eq!(u64::from(copied), all);
    assert_eq!(f.copy_range(from, 0, all, to, 0, 10).unwrap(), 0);
    assert_eq!(f.copy_range(from, 0, 8, to, 1, 3).unwrap(), 3);
    assert_eq!(f.copy_range(to, 0, 7, to, 7 + all, 100).unwrap(), 100);
    let mut wanted = vec![0; 7];
    wanted.extend(&bytes);
    wanted[1..4].copy_from_slice(&bytes[8..11]);
    wanted.extend(&bytes[..100]);
    let end = u32::try_from(wanted.len()).unwrap();
    assert!(f.read(to, 0, end + 1).unwrap() == wanted);
    let no = |r: FsResult<u32>| errno(&r.unwrap_err());
    let far = f.copy_range(from, 0, 0, to, 1 << 40, 10);
    assert_eq!(no(far), libc::EFBIG);
    assert_eq!(no(f.copy_range(from, 0, 0, ROOT_INO, 0, 10)), libc::EISDIR);
    for ino in [from, to] {
        f.release(ino, true);
    }
    v.flush_all().unwrap();
    fsck(&v);
    v.stop().unwrap();
}

/// Passthrough writes reach the overlay file directly, so holes can be reported.
#[test]
fn seek_and_copy_see_passthrough_writes() {
    use std::os::unix::fs::FileExt;

    const MIB: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    let old = vec![1; 4 << 20];
    put(&f, "f", std::str::from_utf8(&old).unwrap());
    v.flush_all().unwrap();
    let ino = walk(&f, "f");
    let access = OpenAccess {
        write: true,
        keeps_content: true,
        passthrough: true,
        is_supervised: false,
    };
    let OpenMode::Passthrough(s) = f.open_with_access(ino, access).unwrap() else {
        panic!("not handed over");
    };
    let program = std::fs::OpenOptions::new().write(true).open(s.path());
    let program = program.unwrap();
    f.allocate(ino, PUNCH, MIB, 2 * MIB).unwrap();
    program.write_all_at(b"past", 2 * MIB).unwrap();
    program.write_all_at(b"the end", 6 * MIB).unwrap();
    let seek = |what, at| f.seek(ino, 0, what, at).map_err(|e| errno(&e));
    assert_eq!(seek(SeekTarget::Hole, 0), Ok(MIB));
    assert_eq!(seek(SeekTarget::Data, MIB), Ok(2 * MIB));
    assert_eq!(seek(SeekTarget::Data, 5 * MIB), Ok(6 * MIB));
    assert_eq!(seek(SeekTarget::Hole, 6 * MIB + 7), Err(libc::ENXIO));
    let to = f.create(ROOT_INO, b"to", 0o600, ME).unwrap().ino;
    let all = f.copy_range(ino, 0, 0, to, 0, 10 * MIB).unwrap();
    assert_eq!(u64::from(all), 6 * MIB + 7);
    assert_eq!(f.copy_range(to, 0, 0, ino, 5 * MIB, 9).unwrap(), 9);
    // The reply to `link` also reflects the latest write.
    let before = f.getattr(ino).unwrap().attr.mtime;
    std::thread::sleep(Duration::from_millis(30));
    program.write_all_at(b"later", 7 * MIB).unwrap();
    let linked = f.link(ino, ROOT_INO, b"other").unwrap();
    assert!(linked.attr.mtime > before);
    assert_eq!(linked.size, 7 * MIB + 5);
    let mut wanted = old;
    wanted[1 << 20..3 << 20].fill(0);
    wanted.resize((6 << 20) + 7, 0);
    wanted[2 << 20..(2 << 20) + 4].copy_from_slice(b"past");
    wanted[6 << 20..].copy_from_slice(b"the end");
    assert!(f.read(to, 0, u32::MAX).unwrap() == wanted);
    wanted.resize((7 << 20) + 5, 0);
    wanted[5 << 20..(5 << 20) + 9].fill(1);
    wanted[7 << 20..].copy_from_slice(b"later");
    drop((program, s));
    f.release(ino, true);
    f.release(to, true);
    v.flush_all().unwrap();
    assert!(f.read(walk(&f, "f"), 0, u32::MAX).unwrap() == wanted);
    fsck(&v);
    v.stop().unwrap();
}

/// Programs treat a file with 0 blocks as a single hole.
#[test]
fn non_empty_file_reports_at_least_one_block() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    for (name, size) in [(&b"one"[..], 1), (b"many", 1 << 20)] {
        let ino = f.create(ROOT_INO, name, 0o600, ME).unwrap().ino;
        assert_eq!(f.getattr(ino).unwrap().blocks, 0);
        let set = SetAttr {
            size: Some(size),
            ..SetAttr::default()
        };
        assert_eq!(f.setattr(ino, set).unwrap().blocks, 1);
        f.release(ino, true);
    }
    v.stop().unwrap();
}

/// The atime is local, and a remote rename must not reset the atime.
#[test]
fn remote_rename_keeps_atime() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(&dir.path().join("v"), 1);
    let other = volume(&dir.path().join("other"), 2);
    let f = fs(&v);
    let fo = fs(&other);
    put(&f, "here", "text");
    let ino = walk(&f, "here");
    let set = SetAttr {
        atime: Some(1_900_000_000),
        mtime: Some(1_950_000_000),
        ..SetAttr::default()
    };
    f.setattr(ino, set).unwrap();
    v.flush_all().unwrap();
    pull(&v, &other);
    fo.rename(
        RawFolderName::new(ROOT_INO, b"here"),
        RawFolderName::new(ROOT_INO, b"there"),
        RenameMode::Replace,
    )
    .unwrap();
    other.flush_all().unwrap();
    pull(&other, &v);
    assert_eq!(walk(&f, "there"), ino);
    let attr = f.getattr(ino).unwrap().attr;
    assert_eq!((attr.atime, attr.mtime), (1_900_000_000, 1_950_000_000));
    for v in [v, other] {
        v.stop().unwrap();
    }
}

/// The kernel evicts inodes under memory pressure, but programs compare inode numbers.
#[test]
fn forgotten_inode_keeps_number_and_attributes() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    f.mkdir(ROOT_INO, b"d", 0o755, ME).unwrap();
    put(&f, "d/f", "text");
    f.mknod(ROOT_INO, b"fifo", FileKind::Fifo, 0o600, ME)
        .unwrap();
    let names = ["d/f", "fifo", "d"];
    let set = SetAttr {
        atime: Some(1_900_000_000),
        ..SetAttr::default()
    };
    let known = names.map(|name| f.setattr(walk(&f, name), set).unwrap());
    v.flush_all().unwrap();
    for round in 0..2 {
        for was in &known {
            f.forget(was.ino, u64::MAX);
            assert!(v.lock().inodes.get(&was.ino).is_none(), "{round}");
        }
        for (name, was) in names.iter().zip(&known) {
            assert_eq!(walk(&f, name), was.ino, "{name}");
            assert_eq!(f.getattr(was.ino).unwrap().attr, was.attr, "{name}");
        }
    }

    // New content gets a new inode.
    let ino = known[0].ino;
    f.forget(ino, u64::MAX);
    let other = volume(&dir.path().with_extension("other"), 2);
    pull(&v, &other);
    put(&fs(&other), "d/f", "changed");
    other.flush_all().unwrap();
    pull(&other, &v);
    assert_ne!(walk(&f, "d/f"), ino);
    for v in [v, other] {
        v.stop().unwrap();
    }
}

/// Prefilling is useless for cached pages and unsafe with a concurrent reader.
#[test]
fn page_cache_is_prefilled_only_on_first_sole_open() {
    let dir = tempfile::tempdir().unwrap();
    let v = volume(dir.path(), 1);
    let f = fs(&v);
    let large = "x".repeat(100_000);
    for (name, text) in [
        ("f", "text"),
        ("g", "more"),
        ("empty", ""),
        ("large", &large),
    ] {
        put(&f, name, text);
    }
    v.flush_all().unwrap();
    let offered = |ino| {
        let mut given = None;
        f.prefill_page_cache(ino, |b| {
            given = Some(String::from_utf8(b.to_vec()).unwrap());
        });
        given
    };
    let opened = |name| {
        let ino = walk(&f, name);
        f.open_with_access(ino, OpenAccess::default()).unwrap();
        ino
    };
    let ino = opened("f");
    assert_eq!(offered(ino), None, "its writer left them there");
    f.release(ino, false);
    for name in ["f", "g", "empty", "large"] {
        f.forget(walk(&f, name), u64::MAX);
    }

    let ino = opened("f");
    assert_eq!(offered(ino).as_deref(), Some("text"));
    assert_eq!(offered(ino), None, "it has them");
    f.release(ino, false);
    assert_eq!(offered(opened("f")), None, "it has them still");
    opened("g");
    assert_eq!(offered(opened("g")), None, "somebody else may be reading");
    for name in ["empty", "large"] {
        assert_eq!(offered(opened(name)), None, "{name}");
    }
    v.stop().unwrap();
}

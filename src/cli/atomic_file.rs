//! An output file that appears under its name only when complete.
//!
//! The file is created with `O_TMPFILE`, so an aborted command leaves nothing behind. On file
//! systems without `O_TMPFILE`, a temporary name in the same directory is used, and left behind
//! only if the command is killed. The module runs no threads.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;
use tempfile::{Builder, NamedTempFile};

const MODE: u32 = 0o666;

#[derive(Debug)]
enum TempFileKind {
    Nameless(File),
    Named(NamedTempFile),
}

/// A temporary file, linked to the destination by `persist`.
#[derive(Debug)]
pub(super) struct AtomicOutputFile {
    dir: PathBuf,
    out: PathBuf,
    bytes: TempFileKind,
}

fn builder() -> Builder<'static, 'static> {
    let mut b = Builder::new();
    b.prefix(".cellfs-get-");
    b
}

impl AtomicOutputFile {
    /// Creates the temporary file for `out`. The umask applies as usual.
    pub(super) fn new(out: &Path) -> io::Result<Self> {
        let dir = match out.parent() {
            Some(p) if !p.as_os_str().is_empty() => p.to_owned(),
            _ => PathBuf::from("."),
        };
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let opened = rustix::fs::open(&dir, flags, Mode::from_raw_mode(MODE));
        let bytes = match opened {
            Ok(fd) => TempFileKind::Nameless(fd.into()),
            Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::INVAL) => {
                let mode = Permissions::from_mode(MODE);
                TempFileKind::Named(builder().permissions(mode).tempfile_in(&dir)?)
            }
            Err(e) => return Err(e.into()),
        };
        let out = out.to_owned();
        Ok(Self { dir, out, bytes })
    }

    pub(super) fn file(&self) -> &File {
        match &self.bytes {
            TempFileKind::Nameless(f) => f,
            TempFileKind::Named(f) => f.as_file(),
        }
    }

    /// Durably links the file to the destination. `force` replaces an existing file.
    pub(super) fn persist(self, force: bool) -> io::Result<()> {
        self.file().sync_all()?;
        let dir = self.dir;
        let out = self.out;
        match self.bytes {
            // A link cannot replace a file, so the content first gets a temporary name.
            TempFileKind::Nameless(f) if force => {
                let named = builder().make_in(&dir, |path| link(&f, path))?;
                named.persist(out)?;
            }
            TempFileKind::Nameless(f) => link(&f, &out)?,
            TempFileKind::Named(f) if force => drop(f.persist(out)?),
            TempFileKind::Named(f) => drop(f.persist_noclobber(out)?),
        }
        File::open(&dir)?.sync_all()
    }
}

/// Links an `O_TMPFILE` file to `path`.
fn link(f: &File, path: &Path) -> io::Result<()> {
    let from = format!("/proc/self/fd/{}", f.as_raw_fd());
    rustix::fs::linkat(CWD, from, CWD, path, AtFlags::SYMLINK_FOLLOW)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn names(dir: &Path) -> usize {
        std::fs::read_dir(dir).unwrap().count()
    }

    #[test]
    fn file_appears_only_after_persist() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("out");
        let named = |out: &Path| AtomicOutputFile {
            dir: dir.path().to_owned(),
            out: out.to_owned(),
            bytes: TempFileKind::Named(builder().tempfile_in(dir.path()).unwrap()),
        };
        let nameless = |out: &Path| AtomicOutputFile::new(out).unwrap();
        let begin: [&dyn Fn(&Path) -> AtomicOutputFile; 2] = [&nameless, &named];
        for (n, begin) in begin.iter().enumerate() {
            drop(begin(&out));
            assert_eq!(names(dir.path()), 0);
            let b = begin(&out);
            b.file().write_all(b"one").unwrap();
            assert_eq!(names(dir.path()), n);
            b.persist(false).unwrap();
            let b = begin(&out);
            b.file().write_all(b"two").unwrap();
            let kind = b.persist(false).unwrap_err().kind();
            assert_eq!(kind, io::ErrorKind::AlreadyExists);
            assert_eq!(std::fs::read(&out).unwrap(), b"one");
            let b = begin(&out);
            b.file().write_all(b"two").unwrap();
            b.persist(true).unwrap();
            assert_eq!(std::fs::read(&out).unwrap(), b"two");
            assert_eq!(names(dir.path()), 1);
            std::fs::remove_file(&out).unwrap();
        }
        let lost = AtomicOutputFile::new(&dir.path().join("no/such")).unwrap_err();
        assert_eq!(lost.kind(), io::ErrorKind::NotFound);
    }
}

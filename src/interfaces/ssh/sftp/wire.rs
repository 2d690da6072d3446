//! The packets of SFTP version 3 (draft-ietf-secsh-filexfer-02, and the file PROTOCOL of OpenSSH). Pure.
//!
//! The crate `russh-sftp` takes names for UTF-8 and replaces other bytes, which would name another file.

use bytes::{Buf, BufMut, Bytes};
use cellfs_base::listing::EntryDescription;
use cellfs_base::volume_limits::LimitRefusal;
use cellfs_services::files::FilesError;
use cellfs_services::uploads::{OpenFileFacts, UploadError};
use cellfs_volume::fs::by_path::{CLIENT_MODE_BITS, PathRefusal, WriteAttributes};

/// The longest packet and the longest content in one, as for OpenSSH.
pub(super) const PACKET_BYTES_MAX: usize = 256 << 10;
pub(super) const DATA_BYTES_MAX: usize = PACKET_BYTES_MAX - 1024;

const EXTENSIONS: [(&str, &str); 5] = [
    ("posix-rename@openssh.com", "1"),
    ("statvfs@openssh.com", "2"),
    ("fstatvfs@openssh.com", "2"),
    ("fsync@openssh.com", "1"),
    ("limits@openssh.com", "1"),
];

/// The types of the client's packets.
pub(super) mod request {
    pub(crate) const INIT: u8 = 1;
    pub(crate) const OPEN: u8 = 3;
    pub(crate) const CLOSE: u8 = 4;
    pub(crate) const READ: u8 = 5;
    pub(crate) const WRITE: u8 = 6;
    pub(crate) const LSTAT: u8 = 7;
    pub(crate) const FSTAT: u8 = 8;
    pub(crate) const SETSTAT: u8 = 9;
    pub(crate) const FSETSTAT: u8 = 10;
    pub(crate) const OPENDIR: u8 = 11;
    pub(crate) const READDIR: u8 = 12;
    pub(crate) const REMOVE: u8 = 13;
    pub(crate) const MKDIR: u8 = 14;
    pub(crate) const RMDIR: u8 = 15;
    pub(crate) const REALPATH: u8 = 16;
    pub(crate) const STAT: u8 = 17;
    pub(crate) const RENAME: u8 = 18;
    pub(crate) const READLINK: u8 = 19;
    pub(crate) const SYMLINK: u8 = 20;
    pub(crate) const EXTENDED: u8 = 200;
}

/// The flags of an open.
pub(super) mod open_flag {
    pub(crate) const READ: u32 = 1;
    pub(crate) const WRITE: u32 = 2;
    pub(crate) const APPEND: u32 = 4;
    pub(crate) const CREATE: u32 = 8;
    pub(crate) const TRUNCATE: u32 = 16;
    pub(crate) const EXCLUSIVE: u32 = 32;
}

const HAS_SIZE: u32 = 1;
const HAS_OWNER: u32 = 2;
const HAS_MODE: u32 = 4;
const HAS_TIMES: u32 = 8;

pub(super) type SftpResult<T> = Result<T, SftpFailure>;

/// A status other than success, with its message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SftpFailure {
    code: u32,
    message: String,
    /// Whether the code alone does not tell the user what is wrong.
    needs_explanation: bool,
}

impl SftpFailure {
    fn new(code: u32, why: impl ToString) -> Self {
        Self {
            code,
            message: why.to_string(),
            needs_explanation: false,
        }
    }

    /// Returns a line for standard error, because OpenSSH's clients show only the code.
    pub(super) fn explain(&self) -> Option<String> {
        self.needs_explanation
            .then(|| format!("cellfs: {}\r\n", self.message.trim_end()))
    }

    pub(super) fn end_of_file() -> Self {
        Self::new(1, "end of file")
    }

    pub(super) fn not_found() -> Self {
        Self::missing("no such file or directory")
    }

    pub(super) fn missing(why: impl ToString) -> Self {
        Self::new(2, why)
    }

    pub(super) fn denied(why: impl ToString) -> Self {
        Self::new(3, why)
    }

    pub(super) fn failed(why: impl ToString) -> Self {
        Self::new(4, why)
    }

    pub(super) fn malformed(why: impl ToString) -> Self {
        Self::new(5, why)
    }

    pub(super) fn unsupported() -> Self {
        Self::new(8, "the operation is not supported")
    }
}

impl From<FilesError> for SftpFailure {
    fn from(error: FilesError) -> Self {
        // Clients probe paths and rights, and expect some of that to fail.
        let needs_explanation = !matches!(
            error,
            FilesError::Path(_) | FilesError::NoVolume(_) | FilesError::OutOfScope(..)
        );
        let failure = match &error {
            FilesError::Path(PathRefusal::NotFound(_) | PathRefusal::NotDirectory(_))
            | FilesError::NoVolume(_) => Self::missing(error),
            FilesError::ReadOnlyToken(hint) => Self::denied(format!("{error}: {hint}")),
            FilesError::Limit(refusal @ LimitRefusal::Protected(_)) => {
                Self::denied(format!("{refusal}; {}", refusal.hint()))
            }
            FilesError::Limit(refusal) => Self::failed(format!("{refusal}; {}", refusal.hint())),
            FilesError::InvalidToken
            | FilesError::OutOfScope(..)
            | FilesError::ReadOnlyNode
            | FilesError::NotApproved(_)
            | FilesError::Path(PathRefusal::Reserved(_) | PathRefusal::InvalidAttributes(..)) => {
                Self::denied(error)
            }
            _ => Self::failed(error),
        };
        Self {
            needs_explanation,
            ..failure
        }
    }
}

impl From<UploadError> for SftpFailure {
    fn from(error: UploadError) -> Self {
        match error {
            UploadError::Files(error) => error.into(),
            // OpenSSH has this code for `EBADF` too.
            UploadError::NotFound | UploadError::NotWritable => Self::missing(error),
            UploadError::Exists | UploadError::IsDirectory => Self::failed(error),
            UploadError::CannotResume | UploadError::Purged | UploadError::LevelMissed(_) => Self {
                needs_explanation: true,
                ..Self::failed(error)
            },
        }
    }
}

/// The attributes of an entry, or those that a client wants to change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SftpAttributes {
    pub(super) size: Option<u64>,
    pub(super) owner: Option<(u32, u32)>,
    /// The type and the permissions, as in `st_mode`.
    pub(super) mode: Option<u32>,
    /// Seconds since 1970.
    pub(super) modified: Option<u32>,
}

impl From<OpenFileFacts> for SftpAttributes {
    fn from(facts: OpenFileFacts) -> Self {
        Self::new(
            libc::S_IFREG | facts.mode & 0o7777,
            facts.size,
            facts.modified_s,
        )
    }
}

impl SftpAttributes {
    /// The ids of a node's users mean nothing to a client, so every entry has this owner.
    pub(super) const OWNER: (u32, u32) = (0, 0);

    pub(super) fn new(mode: u32, size: u64, modified: i64) -> Self {
        Self {
            size: Some(size),
            owner: Some(Self::OWNER),
            mode: Some(mode),
            modified: Some(u32::try_from(modified.max(0)).unwrap_or(u32::MAX)),
        }
    }

    pub(super) fn of(entry: &EntryDescription, permissions: u32) -> Self {
        let kind = match &*entry.kind {
            "directory" => libc::S_IFDIR,
            "link" => libc::S_IFLNK,
            "fifo" => libc::S_IFIFO,
            "socket" => libc::S_IFSOCK,
            "character device" => libc::S_IFCHR,
            "block device" => libc::S_IFBLK,
            _ => libc::S_IFREG,
        };
        Self::new(kind | permissions & 0o7777, entry.size, entry.modified)
    }

    /// Returns the mode and the time that a client asks for.
    pub(super) fn to_write_attributes(self) -> SftpResult<WriteAttributes> {
        let mode = self.mode.map(|mode| mode & 0o7777);
        if self.owner.is_some_and(|owner| owner != Self::OWNER)
            || mode.is_some_and(|mode| mode & !CLIENT_MODE_BITS != 0)
        {
            return Err(SftpFailure::denied(
                "SFTP cannot set an owner or a set-id bit",
            ));
        }
        Ok(WriteAttributes {
            mode,
            modified_ns: self
                .modified
                .map(|seconds| i64::from(seconds) * 1_000_000_000),
            xattrs: Vec::new(),
        })
    }

    fn has_type(&self, kind: u32) -> bool {
        self.mode.is_some_and(|mode| mode & libc::S_IFMT == kind)
    }

    pub(super) fn is_directory(&self) -> bool {
        self.has_type(libc::S_IFDIR)
    }

    pub(super) fn is_link(&self) -> bool {
        self.has_type(libc::S_IFLNK)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let flag = |is_present: bool, flag: u32| if is_present { flag } else { 0 };
        let sizes = flag(self.size.is_some(), HAS_SIZE) | flag(self.owner.is_some(), HAS_OWNER);
        out.put_u32(
            sizes | flag(self.mode.is_some(), HAS_MODE) | flag(self.modified.is_some(), HAS_TIMES),
        );
        out.extend(self.size.into_iter().flat_map(u64::to_be_bytes));
        let owner = self
            .owner
            .into_iter()
            .flat_map(|(user, group)| [user, group]);
        let times = self.modified.into_iter().flat_map(|time| [time; 2]);
        out.extend(
            owner
                .chain(self.mode)
                .chain(times)
                .flat_map(u32::to_be_bytes),
        );
    }

    /// Returns the start of a line of `ls -l`, which `sftp` shows as it is.
    fn describe(&self) -> String {
        let mode = self.mode.unwrap_or(0);
        let kind = b"?pc?d?b?-?l?s???"[(mode >> 12 & 15) as usize];
        let bit = |(at, letter): (usize, char)| if mode & 0o400 >> at == 0 { '-' } else { letter };
        let permissions = String::from_iter("rwxrwxrwx".chars().enumerate().map(bit));
        let time =
            jiff::Timestamp::from_second(self.modified.unwrap_or(0).into()).unwrap_or_default();
        let kind = char::from(kind);
        let size = self.size.unwrap_or(0);
        let day = time.strftime("%b %e  %Y");
        format!("{kind}{permissions}    1 cellfs   cellfs   {size:>10} {day} ")
    }
}

/// The unread rest of a packet.
pub(super) struct SftpReader(pub(super) Bytes);

fn cut_short<E>(_: E) -> SftpFailure {
    SftpFailure::malformed("the packet is too short")
}

impl SftpReader {
    pub(super) fn byte(&mut self) -> SftpResult<u8> {
        self.0.try_get_u8().map_err(cut_short)
    }

    pub(super) fn u32(&mut self) -> SftpResult<u32> {
        self.0.try_get_u32().map_err(cut_short)
    }

    pub(super) fn u64(&mut self) -> SftpResult<u64> {
        self.0.try_get_u64().map_err(cut_short)
    }

    pub(super) fn string(&mut self) -> SftpResult<Bytes> {
        match self.u32()? as usize {
            length if length <= self.0.len() => Ok(self.0.split_to(length)),
            length => Err(cut_short(length)),
        }
    }

    /// Attributes end every packet that has them, so extended ones need not be read.
    pub(super) fn attributes(&mut self) -> SftpResult<SftpAttributes> {
        let flags = self.u32()?;
        let has = |flag| flags & flag != 0;
        let size = has(HAS_SIZE).then(|| self.u64()).transpose()?;
        let owner = has(HAS_OWNER)
            .then(|| SftpResult::Ok((self.u32()?, self.u32()?)))
            .transpose()?;
        let mode = has(HAS_MODE).then(|| self.u32()).transpose()?;
        // The time of the last access comes first. Volumes do not store it.
        let modified = has(HAS_TIMES)
            .then(|| self.u32().and_then(|_| self.u32()))
            .transpose()?;
        Ok(SftpAttributes {
            size,
            owner,
            mode,
            modified,
        })
    }
}

/// The answer to a request that has succeeded.
#[derive(Debug)]
pub(super) enum SftpAnswer {
    Version,
    Done,
    Handle(u32),
    Data(Bytes),
    Names(Vec<(Vec<u8>, SftpAttributes)>),
    Attributes(SftpAttributes),
    /// The answer of an extension.
    Numbers(Vec<u64>),
}

impl SftpAnswer {
    /// Returns the fields of `statvfs`. A volume has no limit of files.
    pub(super) fn describe_disk(free_bytes: u64, bytes: u64) -> Self {
        let block = 4096;
        let files = u32::MAX.into();
        let name_bytes = 255;
        let blocks = bytes / block;
        let free = free_bytes / block;
        Self::Numbers(vec![
            block, block, blocks, free, free, files, files, files, 0, 0, name_bytes,
        ])
    }
}

fn put_length(out: &mut impl BufMut, length: usize) {
    out.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
}

fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    put_length(out, bytes.len());
    out.extend_from_slice(bytes);
}

fn put_status(out: &mut Vec<u8>, code: u32, message: &str) -> u8 {
    out.put_u32(code);
    put_string(out, message.as_bytes());
    put_string(out, b"en");
    101
}

/// Returns the packet that answers the request `id`.
pub(super) fn encode(mut id: u32, answer: SftpResult<SftpAnswer>) -> Bytes {
    // The length, the type and the id are filled in last.
    let mut packet = vec![0; 9];
    let out = &mut packet;
    let kind = match answer {
        Err(SftpFailure { code, message, .. }) => put_status(out, code, &message),
        Ok(SftpAnswer::Done) => put_status(out, 0, "done"),
        Ok(SftpAnswer::Version) => {
            // This packet has the version in the place of the id.
            id = 3;
            for text in EXTENSIONS.into_iter().flat_map(<[&str; 2]>::from) {
                put_string(out, text.as_bytes());
            }
            2
        }
        Ok(SftpAnswer::Handle(handle)) => {
            put_string(out, &handle.to_be_bytes());
            102
        }
        Ok(SftpAnswer::Data(bytes)) => {
            put_string(out, &bytes);
            103
        }
        Ok(SftpAnswer::Names(names)) => {
            put_length(out, names.len());
            for (name, attributes) in names {
                let start = attributes
                    .mode
                    .map(|_| attributes.describe())
                    .unwrap_or_default();
                put_string(out, &name);
                put_string(out, &[start.as_bytes(), &name].concat());
                attributes.encode(out);
            }
            104
        }
        Ok(SftpAnswer::Attributes(attributes)) => {
            attributes.encode(out);
            105
        }
        Ok(SftpAnswer::Numbers(numbers)) => {
            out.extend(numbers.into_iter().flat_map(u64::to_be_bytes));
            201
        }
    };
    let length = packet.len() - 4;
    let mut head = packet.as_mut_slice();
    put_length(&mut head, length);
    head.put_u8(kind);
    head.put_u32(id);
    packet.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_survive_the_wire_and_every_cut_is_refused() {
        let attributes = SftpAttributes::new(libc::S_IFDIR | 0o750, 12, 86_400);
        assert_eq!(
            attributes.describe(),
            "drwxr-x---    1 cellfs   cellfs           12 Jan  2  1970 "
        );
        let packet = encode(7, Ok(SftpAnswer::Attributes(attributes)));
        assert_eq!(packet[..9], [0, 0, 0, 37, 105, 0, 0, 0, 7]);
        assert_eq!(SftpReader(packet.slice(9..)).attributes(), Ok(attributes));
        for end in 9..packet.len() {
            assert!(SftpReader(packet.slice(9..end)).attributes().is_err());
        }
        assert!(SftpReader(Bytes::from_static(&[255; 8])).string().is_err());
    }
}

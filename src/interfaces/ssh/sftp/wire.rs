//! Translates between the packets of `russh-sftp` and the services' errors and attributes. Pure.
//!
//! The protocol is SFTP version 3 (draft-ietf-secsh-filexfer-02, and the file PROTOCOL of OpenSSH).

use std::io;

use bytes::Bytes;
use cellfs_base::listing::EntryDescription;
use cellfs_base::volume_limits::LimitRefusal;
use cellfs_files::FilesError;
use cellfs_files::uploads::{OpenFileFacts, UploadError};
use cellfs_volume::fs::by_path::{CLIENT_MODE_BITS, PathRefusal, WriteAttributes};
use russh_sftp::protocol::{
    Attrs, Data, ExtendedReply, FileAttributes, Handle, Packet, SftpString, StatusCode, VERSION,
    Version,
};
use russh_sftp::{de, ser};
use serde::de::DeserializeOwned;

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

/// The ids of a node's users mean nothing to a client, so every entry has this user and this group.
const OWNER_ID: u32 = 0;

pub(super) type SftpResult<T> = Result<T, SftpFailure>;

/// A status other than success, with its message.
#[derive(Debug)]
pub(super) struct SftpFailure {
    code: StatusCode,
    message: String,
    /// Whether the code alone does not tell the user what is wrong.
    needs_explanation: bool,
}

impl SftpFailure {
    fn new(code: StatusCode, why: impl ToString) -> Self {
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
        Self::new(StatusCode::Eof, "end of file")
    }

    pub(super) fn not_found() -> Self {
        Self::missing("no such file or directory")
    }

    pub(super) fn missing(why: impl ToString) -> Self {
        Self::new(StatusCode::NoSuchFile, why)
    }

    pub(super) fn denied(why: impl ToString) -> Self {
        Self::new(StatusCode::PermissionDenied, why)
    }

    pub(super) fn failed(why: impl ToString) -> Self {
        Self::new(StatusCode::Failure, why)
    }

    pub(super) fn malformed(why: impl ToString) -> Self {
        Self::new(StatusCode::BadMessage, why)
    }

    pub(super) fn unsupported() -> Self {
        Self::new(StatusCode::OpUnsupported, "the operation is not supported")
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

/// Returns the attributes of an entry. `mode` has the type and the permissions, as in `st_mode`.
pub(super) fn build_attributes(mode: u32, size: u64, modified_s: i64) -> FileAttributes {
    let time = u32::try_from(modified_s.max(0)).unwrap_or(u32::MAX);
    FileAttributes {
        size: Some(size),
        uid: Some(OWNER_ID),
        gid: Some(OWNER_ID),
        permissions: Some(mode),
        atime: Some(time),
        mtime: Some(time),
        ..FileAttributes::default()
    }
}

pub(super) fn describe_open_file(facts: OpenFileFacts) -> FileAttributes {
    let mode = libc::S_IFREG | facts.mode & 0o7777;
    build_attributes(mode, facts.size, facts.modified_s)
}

pub(super) fn describe_entry(entry: &EntryDescription, permissions: u32) -> FileAttributes {
    let kind = match &*entry.kind {
        "directory" => libc::S_IFDIR,
        "link" => libc::S_IFLNK,
        "fifo" => libc::S_IFIFO,
        "socket" => libc::S_IFSOCK,
        "character device" => libc::S_IFCHR,
        "block device" => libc::S_IFBLK,
        _ => libc::S_IFREG,
    };
    build_attributes(kind | permissions & 0o7777, entry.size, entry.modified)
}

/// Returns the mode and the time that a client asks for. Volumes do not store the time of the last access.
pub(super) fn to_write_attributes(asked: &FileAttributes) -> SftpResult<WriteAttributes> {
    let mode = asked.permissions.map(|mode| mode & 0o7777);
    let mut owners = asked.uid.into_iter().chain(asked.gid);
    if owners.any(|id| id != OWNER_ID) || mode.is_some_and(|mode| mode & !CLIENT_MODE_BITS != 0) {
        return Err(SftpFailure::denied(
            "SFTP cannot set an owner or a set-id bit",
        ));
    }
    Ok(WriteAttributes {
        mode,
        modified_ns: asked.mtime.map(|time| i64::from(time) * 1_000_000_000),
        xattrs: Vec::new(),
    })
}

/// Returns a line of `ls -l`, which `sftp` shows as it is. The library's line would show a link as a file.
fn format_long_name(name: &[u8], attributes: &FileAttributes) -> SftpString {
    let Some(mode) = attributes.permissions else {
        return name.into();
    };
    let kind = char::from(b"?pc?d?b?-?l?s???"[(mode >> 12 & 15) as usize]);
    let permissions = attributes.permissions();
    let size = attributes.len();
    let time = jiff::Timestamp::from_second(attributes.mtime.unwrap_or(0).into());
    let day = time.unwrap_or_default().strftime("%b %e  %Y");
    let start = format!("{kind}{permissions}    1 cellfs   cellfs   {size:>10} {day} ");
    [start.as_bytes(), name].concat().into()
}

/// Decodes a request from its type on. The library checks each length against the bytes that are there.
pub(super) fn decode_request(mut packet: Bytes) -> SftpResult<Packet> {
    // The library would decode answers too, and reserve memory for as many names as one claims to have.
    if !matches!(packet.first(), Some(1 | 3..=20 | 200)) {
        return Err(SftpFailure::unsupported());
    }
    Packet::try_from(&mut packet).map_err(SftpFailure::malformed)
}

/// Decodes the fields that follow the name of an extension.
pub(super) fn decode_fields<T: DeserializeOwned>(fields: Vec<u8>) -> SftpResult<T> {
    de::from_bytes(&mut fields.into()).map_err(SftpFailure::malformed)
}

/// The answer to a request that has succeeded.
#[derive(Debug)]
pub(super) enum SftpAnswer {
    Version,
    Done,
    Handle(u32),
    Data(Bytes),
    Names(Vec<(Vec<u8>, FileAttributes)>),
    Attributes(FileAttributes),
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

/// Returns the packet that answers the request `id`.
pub(super) fn encode(id: u32, answer: SftpResult<SftpAnswer>) -> io::Result<Bytes> {
    let packet = match answer {
        Err(failure) => Packet::status(id, failure.code, &failure.message, "en"),
        Ok(SftpAnswer::Done) => Packet::status(id, StatusCode::Ok, "done", "en"),
        Ok(SftpAnswer::Version) => Packet::Version(Version {
            version: VERSION,
            extensions: EXTENSIONS
                .map(|(name, version)| (name.into(), version.into()))
                .into(),
        }),
        Ok(SftpAnswer::Handle(number)) => {
            let handle = (&number.to_be_bytes()).into();
            Packet::Handle(Handle { id, handle })
        }
        Ok(SftpAnswer::Data(bytes)) => {
            let data = bytes.into();
            Packet::Data(Data { id, data })
        }
        Ok(SftpAnswer::Names(names)) => return encode_names(id, &names),
        Ok(SftpAnswer::Attributes(attrs)) => Packet::Attrs(Attrs { id, attrs }),
        Ok(SftpAnswer::Numbers(numbers)) => {
            let data = numbers.into_iter().flat_map(u64::to_be_bytes).collect();
            Packet::ExtendedReply(ExtendedReply { id, data })
        }
    };
    packet.try_into().map_err(io::Error::other)
}

/// The library's packet of names has each long name in UTF-8, which would show another name and take more room.
fn encode_names(id: u32, names: &[(Vec<u8>, FileAttributes)]) -> io::Result<Bytes> {
    const PACKET_TYPE: u8 = 104;
    let entries = Vec::from_iter(names.iter().map(|(name, attributes)| {
        let long_name = format_long_name(name, attributes);
        (SftpString::from(name), long_name, attributes)
    }));
    let packet = ser::to_bytes(&(PACKET_TYPE, id, entries)).map_err(io::Error::other)?;
    // A packet starts with its length, as a string does.
    ser::to_bytes(&SftpString::from(&packet)).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_bytes_and_links_show_as_links() {
        let link = build_attributes(libc::S_IFLNK | 0o750, 12, 86_400);
        let packet = encode(7, Ok(SftpAnswer::Names(vec![(b"\xff".into(), link)]))).unwrap();
        let expected: [&[u8]; 4] = [
            b"\0\0\0\x6d\x68\0\0\0\x07\0\0\0\x01\0\0\0\x01\xff",
            b"\0\0\0\x3blrwxr-x---    1 cellfs   cellfs           12 Jan  2  1970 \xff",
            b"\0\0\0\x0f\0\0\0\0\0\0\0\x0c\0\0\0\0\0\0\0\0",
            b"\0\0\xa1\xe8\0\x01\x51\x80\0\x01\x51\x80",
        ];
        assert_eq!(packet, expected.concat());
    }

    #[test]
    fn lengths_and_counts_beyond_the_packet_are_refused() {
        let decode = |bytes: &[u8]| decode_request(Bytes::copy_from_slice(bytes));
        let write = b"\x06\0\0\0\x07\0\0\0\x01h\0\0\0\0\0\0\0\0\0\0\0\x02ab";
        assert!(matches!(decode(write), Ok(Packet::Write(write)) if write.data == b"ab"));
        for end in 1..write.len() {
            assert_eq!(
                decode(&write[..end]).unwrap_err().code,
                StatusCode::BadMessage
            );
        }

        let long_path = b"\x11\0\0\0\x07\xff\xff\xff\xffa";
        let many_attributes = b"\x09\0\0\0\x07\0\0\0\0\x80\0\0\0\xff\xff\xff\xff";
        let many_names = b"\x68\0\0\0\x07\xff\xff\xff\xff";
        let unknown_type = b"\x15\0\0\0\x07";
        for (packet, code) in [
            (&long_path[..], StatusCode::BadMessage),
            (many_attributes, StatusCode::BadMessage),
            (many_names, StatusCode::OpUnsupported),
            (unknown_type, StatusCode::OpUnsupported),
        ] {
            assert_eq!(decode(packet).unwrap_err().code, code, "{packet:?}");
        }
    }
}

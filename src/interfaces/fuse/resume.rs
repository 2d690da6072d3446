//! Takes over a FUSE connection from the previous process.
//!
//! The kernel sends `FUSE_INIT` once per mount, but fuser expects the handshake in every session.
//! So the module replays `FUSE_INIT` with the original capabilities over a socket pair, then swaps
//! the session's descriptor for the real connection. The kernel resends the requests left
//! unanswered by the previous process.
//!
//! Invariant: a descriptor of the connection stays open throughout, because closing the last
//! descriptor kills the mount.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

use fuser::{Config, Session, SessionACL};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use super::FuseAdapter;
use crate::base::sys;

/// The `FUSE_INIT` opcode and protocol version. The message layout is from ABI 7.36.
const INIT: u32 = 26;
const MAJOR: u32 = 7;
const MINOR: u32 = 40;
/// Sizes of the request header and the `FUSE_INIT` body.
const HEAD_BYTES: usize = 40;
const INIT_BYTES: usize = 64;
/// `FUSE_NOTIFY_RESEND`: asks the kernel to resend unanswered requests.
const RESEND: i32 = 7;

/// The `FUSE_HAS_RESEND` capability, available since Linux 6.9.
pub(super) const OFFERS_RESEND: u64 = 1 << 39;

/// Creates a session on an initialized connection. `offered` holds the kernel's original capability
/// flags.
pub(super) fn session(
    adapter: FuseAdapter,
    device: &OwnedFd,
    offered: u64,
    acl: SessionACL,
    config: Config,
) -> io::Result<Session<FuseAdapter>> {
    let (ours, theirs) = socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )?;
    let mut kernel = UnixStream::from(ours);
    kernel.write_all(&encode_init_request(offered))?;
    let session = Session::from_fd(adapter, theirs, acl, config)?;
    let mut answer = [0; 256];
    if kernel.read(&mut answer)? == 0 {
        return Err(io::Error::other(
            "the FUSE session did not answer the replayed FUSE_INIT",
        ));
    }
    sys::replace(session.as_fd(), device.as_fd())?;
    Ok(session)
}

fn encode_init_request(offered: u64) -> [u8; HEAD_BYTES + INIT_BYTES] {
    let mut all = [0; HEAD_BYTES + INIT_BYTES];
    let len = u32::try_from(all.len()).unwrap_or(0);
    let halves = offered.to_le_bytes();
    // Write the non-zero fields in native byte order, like the kernel.
    let mut put = |at: usize, n: u32| {
        if let Some(to) = all.get_mut(at..at + 4) {
            to.copy_from_slice(&n.to_ne_bytes());
        }
    };
    put(0, len);
    put(4, INIT);
    put(8, 1);
    // FUSE_INIT_EXT in the low word marks the high word as valid.
    let low = u32::from_le_bytes([halves[0], halves[1], halves[2], halves[3] | 1 << 6]);
    let high = u32::from_le_bytes([halves[4], halves[5], halves[6], halves[7]]);
    for (n, field) in [MAJOR, MINOR, 0, low, high].into_iter().enumerate() {
        put(HEAD_BYTES + 4 * n, field);
    }
    all
}

/// Asks the kernel to resend the requests that the previous process read but did not answer.
pub(super) fn resend(device: &OwnedFd) -> io::Result<()> {
    let mut message = [0; 16];
    message[..4].copy_from_slice(&16_u32.to_ne_bytes());
    message[4..8].copy_from_slice(&RESEND.to_ne_bytes());
    rustix::io::write(device, &message)?;
    Ok(())
}

/// Returns the process's `/dev/fuse` descriptors.
///
/// # Errors
/// Fails if `/proc/self/fd` cannot be read.
pub fn devices() -> io::Result<Vec<RawFd>> {
    let mut all = Vec::new();
    for e in std::fs::read_dir("/proc/self/fd")? {
        let e = e?;
        let is_fuse = std::fs::read_link(e.path()).is_ok_and(|to| to.as_os_str() == "/dev/fuse");
        let number = e.file_name().to_string_lossy().parse::<RawFd>();
        all.extend(number.ok().filter(|_| is_fuse));
    }
    Ok(all)
}

/// Returns a session's raw descriptor.
pub(super) fn device_of(session: &Session<FuseAdapter>) -> RawFd {
    session.as_fd().as_raw_fd()
}

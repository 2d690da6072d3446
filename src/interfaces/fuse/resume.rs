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
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use cellfs_base::sys;
use fuser::{Config, Session};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use super::FuseAdapter;

/// The `FUSE_INIT` opcode and protocol version. The message layout is from ABI 7.36.
const INIT: u32 = 26;
const MAJOR: u32 = 7;
const MINOR: u32 = 40;
/// The size of the `FUSE_INIT` request, and of its header in 32-bit words.
const REQUEST_BYTES: u32 = 104;
const HEAD_WORDS: usize = 10;
/// `FUSE_INIT_EXT`: marks the high word of the capability flags as valid.
const INIT_EXT: u32 = 1 << 30;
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
    config: Config,
) -> io::Result<Session<FuseAdapter>> {
    let family = AddressFamily::UNIX;
    let kind = SocketType::SEQPACKET;
    let (ours, theirs) = socketpair(family, kind, SocketFlags::CLOEXEC, None)?;
    let mut kernel = UnixStream::from(ours);
    kernel.write_all(&encode_init_request(offered))?;
    let session = Session::from_fd(adapter, theirs, config.acl, config)?;
    let mut answer = [0; 256];
    if kernel.read(&mut answer)? == 0 {
        return Err(io::Error::other(
            "the FUSE session did not answer the replayed FUSE_INIT",
        ));
    }
    sys::replace(session.as_fd(), device.as_fd())?;
    Ok(session)
}

fn encode_init_request(offered: u64) -> Vec<u8> {
    let low = (offered & 0xffff_ffff) as u32;
    let high = (offered >> 32) as u32;
    let mut words = [0; REQUEST_BYTES as usize / 4];
    words[..3].copy_from_slice(&[REQUEST_BYTES, INIT, 1]);
    words[HEAD_WORDS..][..5].copy_from_slice(&[MAJOR, MINOR, 0, low | INIT_EXT, high]);
    // The kernel writes in native byte order.
    words.map(u32::to_ne_bytes).concat()
}

/// Asks the kernel to resend the requests that the previous process read but did not answer.
pub(super) fn resend(device: &OwnedFd) -> io::Result<()> {
    let mut message = [0; 16];
    message[..4].copy_from_slice(&16_u32.to_ne_bytes());
    message[4..8].copy_from_slice(&RESEND.to_ne_bytes());
    rustix::io::write(device, &message)?;
    Ok(())
}

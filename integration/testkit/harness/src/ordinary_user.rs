//! Runs a test of root's suite as an ordinary user, whose nodes mount with `fusermount3` and have no passthrough.
//!
//! Linux keeps the ids for each thread, so one thread changes its user, and its threads and processes inherit that. The
//! test may still read all files, because the tools and the build may be in root's home. Its nodes have no privilege.

use std::ffi::OsString;

use rustix::process::{Gid, Uid};
use rustix::thread::{self, CapabilitiesSecureBits, CapabilitySet, CapabilitySets};

/// The uid of `nobody`, a user that exists everywhere and owns no files.
pub const USER: u32 = 65534;
const READ_ALL: CapabilitySet = CapabilitySet::DAC_READ_SEARCH;

/// Runs `test` as [`USER`], who must be able to open `/dev/fuse`. The caller must be root.
pub fn run_as_user(test: fn()) {
    let user_thread = std::thread::spawn(move || {
        become_user().expect("root may become another user");
        test();
    });
    if let Err(panic) = user_thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn become_user() -> rustix::io::Result<()> {
    let uid = Uid::from_raw(USER);
    let gid = Gid::from_raw(USER);
    // Without this bit, the change of the user and each call of `access` would drop the capability.
    thread::set_capabilities_secure_bits(CapabilitiesSecureBits::NO_SETUID_FIXUP)?;
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(gid, gid, gid)?;
    thread::set_thread_res_uid(uid, uid, uid)?;

    let sets = CapabilitySets {
        effective: READ_ALL,
        permitted: READ_ALL,
        inheritable: READ_ALL,
    };
    thread::set_capabilities(None, sets)?;
    thread::configure_capability_in_ambient_set(READ_ALL, true)
}

/// Returns the start of the command line of a node. Inside [`run_as_user`], it drops the right to read all files.
pub(crate) fn node_wrapper() -> Vec<OsString> {
    if thread::capability_is_in_ambient_set(READ_ALL) != Ok(true) {
        return Vec::new();
    }
    let words = ["setpriv", "--ambient-caps=-all", "--inh-caps=-all"];
    words.map(OsString::from).into()
}

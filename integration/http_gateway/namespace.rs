//! Gives a test an address that the gateway takes for remote, whatever network the machine has.

use std::fs::File;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::process::{Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The gateway treats any address outside 127/8 as remote, even on the loopback device.
pub(super) const REMOTE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 77));

/// Creates a network namespace whose only device is a loopback with [`REMOTE_IP`].
fn create_namespace() -> File {
    let script = format!("ip link set lo up; ip addr add {REMOTE_IP}/32 dev lo; echo; exec cat");
    let mut holder = Command::new("unshare")
        .args(["--net", "sh", "-ec", &script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("util-linux is installed");
    let ready = holder.stdout.as_mut().expect("piped").read_exact(&mut [0]);
    let namespace = ready.and_then(|()| File::open(format!("/proc/{}/ns/net", holder.id())));
    // Waiting closes the input, which ends `cat`.
    holder.wait().expect("a child");
    namespace.expect("network namespaces need root and iproute2; CELLFS_NO_NETNS=1 skips")
}

/// Runs `test` on a thread in such a namespace. Its threads and processes inherit the namespace.
pub(super) fn with_remote_address(test: fn()) {
    let namespace = create_namespace();
    let inside = std::thread::spawn(move || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("the thread enters the namespace");
        test();
    });
    inside
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

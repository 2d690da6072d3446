//! Finds out whether this machine and this user have what a test needs.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

/// The programs that any test with root may run. A test names each rarer program itself.
const COMMON_PROGRAMS: &[&str] = &[
    "curl",
    "faketime",
    "fusermount3",
    "getfattr",
    "git-lfs",
    "ip",
    "nsenter",
    "openssl",
    "python3",
    "rsync",
    "script",
    "setfacl",
    "strace",
];

/// Something that a machine may lack. The attributes of the crate `needs` describe most variants.
#[derive(Clone, Copy, Debug)]
pub enum Need {
    Root,
    Fuse,
    UserMounts,
    NetworkNamespaces,
    /// A process can get namespaces of its own, in which it counts as root.
    UserNamespaces,
    Programs(&'static [&'static str]),
    Files(&'static [&'static str]),
    /// The major and the minor version.
    Linux(u32, u32),
}

impl Need {
    /// Returns what is missing, as the end of a sentence about a test.
    pub(super) fn explain_lack(&self) -> Option<String> {
        match *self {
            Self::Root => explain_unless(rustix::process::geteuid().is_root(), "needs root"),
            Self::Fuse => explain_first_lack(&[
                Self::Root,
                Self::UserMounts,
                Self::Programs(COMMON_PROGRAMS),
            ]),
            Self::UserMounts => explain_switch("CELLFS_NO_FUSE")
                .or_else(explain_closed_fuse_device)
                .or_else(|| Self::Programs(&["fusermount3"]).explain_lack()),
            Self::NetworkNamespaces => explain_switch("CELLFS_NO_NETNS").or_else(|| {
                explain_first_lack(&[
                    Self::Root,
                    Self::Programs(COMMON_PROGRAMS),
                    Self::Programs(&["nft"]),
                ])
                .or_else(|| explain_unless(*CAN_UNSHARE_NETWORK, "needs network namespaces"))
            }),
            Self::UserNamespaces => explain_unless(*CAN_UNSHARE_USER, "needs user namespaces"),
            Self::Programs(names) => {
                let missing = names.iter().find(|name| crate::find_tool(name).is_none())?;
                Some(format!("needs the program {missing}"))
            }
            Self::Files(paths) => {
                let missing = paths.iter().find(|path| !Path::new(path).exists())?;
                Some(format!("needs the file {missing}"))
            }
            Self::Linux(major, minor) => {
                let system = rustix::system::uname();
                let release = system.release().to_string_lossy();
                let reason = format!("needs Linux {major}.{minor}, and this is {release}");
                explain_unless(parse_kernel_release(&release) >= (major, minor), &reason)
            }
        }
    }
}

static CAN_UNSHARE_NETWORK: LazyLock<bool> = LazyLock::new(|| can_unshare(&["--net"]));

/// Some systems allow a user namespace, but deny the mounts in it.
static CAN_UNSHARE_USER: LazyLock<bool> = LazyLock::new(|| {
    can_unshare(&[
        "--map-root-user",
        "--net",
        "--pid",
        "--fork",
        "--mount-proc",
    ])
});

fn can_unshare(options: &[&str]) -> bool {
    let output = Command::new("unshare").args(options).arg("true").output();
    output.is_ok_and(|output| output.status.success())
}

fn explain_first_lack(needs: &[Need]) -> Option<String> {
    needs.iter().find_map(Need::explain_lack)
}

fn explain_unless(is_met: bool, reason: &str) -> Option<String> {
    (!is_met).then(|| reason.to_owned())
}

fn explain_switch(variable: &str) -> Option<String> {
    let is_off = std::env::var_os(variable).is_some_and(|value| value == "1");
    explain_unless(!is_off, &format!("is switched off by {variable}=1"))
}

fn explain_closed_fuse_device() -> Option<String> {
    let error = File::options()
        .read(true)
        .write(true)
        .open("/dev/fuse")
        .err()?;
    Some(format!("needs /dev/fuse: {error}"))
}

/// Returns the major and the minor version of a release such as `6.1.0-18-amd64`.
pub fn parse_kernel_release(release: &str) -> (u32, u32) {
    let mut parts = release.split(|c: char| !c.is_ascii_digit());
    let mut next_number = || parts.next().and_then(|part| part.parse().ok()).unwrap_or(0);
    (next_number(), next_number())
}

//! Facts about the thread behind a request that FUSE does not deliver, read from `/proc`.
//!
//! The node declines `FUSE_INTERRUPT`, and the kernel removes `O_TRUNC` from open
//! requests. Nor does it tell the locks of a process from those of an open file description.
//! Invariant: these facts only shorten a wait or narrow a refusal. File content never depends on them, so a thread that
//! `/proc` does not show is served correctly. Threads: any.

use std::time::Duration;

use cellfs_volume::fs::PastReader;

/// How often to look at a thread that has sent its request but is not asleep yet.
const SYSCALL_ATTEMPTS: usize = 100;

const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// What owns a record lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockScope {
    /// A process, as with `F_SETLK`.
    Process,
    /// An open file description, as with `F_OFD_SETLK`.
    Description,
}

/// The thread that waits for the reply to a request. The default is never interrupted.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestingThread {
    /// 0 for a thread outside the node's PID namespace.
    id: u32,
    /// The signals that end a wait even if the program handles them.
    interrupting: u64,
}

impl RequestingThread {
    /// Describes a thread in a system call that may return `EINTR`.
    pub(super) fn interruptible(id: u32) -> Self {
        let interrupting = bit(libc::SIGINT) | bit(libc::SIGTERM);
        Self { id, interrupting }
    }

    /// Describes a thread that may be in a page fault, where an error would raise `SIGBUS`.
    pub(super) fn killable(id: u32) -> Self {
        Self {
            id,
            interrupting: 0,
        }
    }

    fn read(self, file: &str) -> Option<String> {
        let bytes = std::fs::read(format!("/proc/{}/{file}", self.id)).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the id of the thread's process, or the thread's own if that cannot be found out.
    pub(super) fn process(self) -> u32 {
        let status = self.read("status").unwrap_or_default();
        status_field(&status, "Tgid:").parse().unwrap_or(self.id)
    }

    /// Returns the id of the thread's session, which the programs of a script or a terminal share.
    ///
    /// A session that began outside the node's PID namespace, as in some containers, has the id 0.
    pub(super) fn session(self) -> Option<u32> {
        parse_session(&self.read("status")?)
    }

    /// Describes the user behind a request that came with these ids. The request lacks the supplementary groups.
    pub(super) fn describe_reader(self, uid: Option<u32>, gid: Option<u32>) -> PastReader {
        let uid = uid.unwrap_or(u32::MAX);
        let further = self
            .read("status")
            .and_then(|status| parse_groups(&status, uid));
        PastReader {
            uid,
            has_all_groups: gid.is_some() && further.is_some(),
            groups: gid.into_iter().chain(further.unwrap_or_default()).collect(),
        }
    }

    /// Whether a pending signal asks the thread to stop waiting.
    pub(super) fn is_interrupted(self) -> bool {
        let status = self.read("status");
        status.is_some_and(|status| has_pending_signal(&status, self.interrupting))
    }

    /// Whether the kernel has woken the thread for a signal, as it does to end the wait for a lock. Any other
    /// thread that is interrupted gets the kernel's internal error 512.
    ///
    /// A signal to the process goes to the main thread unless that thread blocks it. Another thread may be
    /// about to take such a signal, so it counts only if `was_shared` has seen it before.
    pub(super) fn has_any_signal(self, was_shared: &mut bool) -> bool {
        let status = self.read("status").unwrap_or_default();
        let pending = |name| signal_set(&status, name) & !signal_set(&status, "SigBlk:");
        let process = status_field(&status, "Tgid:").parse().unwrap_or(self.id);
        if process == self.id {
            return pending("SigPnd:") | pending("ShdPnd:") != 0;
        }

        let main = Self::killable(process).read("status").unwrap_or_default();
        let main_state = status_field(&main, "State:");
        let refused_by_main = if main_state.starts_with('Z') {
            u64::MAX
        } else {
            signal_set(&main, "SigBlk:")
        };
        let is_lasting = std::mem::replace(was_shared, pending("ShdPnd:") & refused_by_main != 0);
        // A process has stopped only once all its threads have.
        let is_stopping = main_state.starts_with('T');
        pending("SigPnd:") != 0 || is_stopping || *was_shared && is_lasting
    }

    /// Returns the number and the arguments of the thread's current system call, if that can be found out.
    fn read_call(self) -> Option<String> {
        for _ in 0..SYSCALL_ATTEMPTS {
            let call = self.read("syscall")?;
            if !call.starts_with("running") {
                return Some(call);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        None
    }

    /// Whether the thread's current `open` call has `O_TRUNC`, if that can be found out.
    pub(super) fn truncates(self) -> Option<bool> {
        Some(open_flags(&self.read_call()?)? & i64::from(libc::O_TRUNC) != 0)
    }

    /// Returns what owns the lock of the thread's current `fcntl` call, if that can be found out.
    pub(super) fn lock_scope(self) -> Option<LockScope> {
        parse_lock_scope(&self.read_call()?)
    }
}

/// Returns the supplementary groups of a thread, unless the kernel has made the request in the name of another user.
fn parse_groups(status: &str, uid: u32) -> Option<Vec<u32>> {
    let file_system_uid = status_field(status, "Uid:").split_whitespace().nth(3)?;
    if file_system_uid.parse() != Ok(uid) {
        return None;
    }
    let groups = status_field(status, "Groups:").split_whitespace();
    groups.map(|group| group.parse().ok()).collect()
}

fn parse_session(status: &str) -> Option<u32> {
    let id = status_field(status, "NSsid:").split_whitespace().next()?;
    id.parse().ok()
}

fn parse_lock_scope(call: &str) -> Option<LockScope> {
    let mut words = call.split(' ');
    if words.next()?.parse() != Ok(libc::SYS_fcntl) {
        return None;
    }
    match i32::from_str_radix(words.nth(1)?.strip_prefix("0x")?, 16).ok()? {
        libc::F_SETLK | libc::F_SETLKW => Some(LockScope::Process),
        libc::F_OFD_SETLK | libc::F_OFD_SETLKW => Some(LockScope::Description),
        _ => None,
    }
}

fn status_field<'a>(status: &'a str, name: &str) -> &'a str {
    let value = status.lines().find_map(|line| line.strip_prefix(name));
    value.unwrap_or_default().trim()
}

fn signal_set(status: &str, name: &str) -> u64 {
    u64::from_str_radix(status_field(status, name), 16).unwrap_or(0)
}

fn has_pending_signal(status: &str, interrupting: u64) -> bool {
    let set = |name| signal_set(status, name);
    // The kernel turns every fatal signal into SIGKILL, except for those that dump core.
    let fatal = (bit(libc::SIGKILL) | bit(libc::SIGQUIT) | bit(libc::SIGABRT)) & !set("SigCgt:");
    (set("SigPnd:") | set("ShdPnd:")) & !set("SigBlk:") & (fatal | interrupting) != 0
}

/// Extracts the flags of `open` or `openat` from a line of `/proc/PID/syscall`.
fn open_flags(call: &str) -> Option<i64> {
    let mut words = call.split(' ');
    let argument = match words.next()?.parse().ok()? {
        libc::SYS_openat => 2,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_open => 1,
        _ => return None,
    };
    i64::from_str_radix(words.nth(argument)?.strip_prefix("0x")?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_that_began_outside_the_namespace_counts() {
        assert_eq!(parse_session("Tgid:\t9\nNSsid:\t0\n"), Some(0));
        assert_eq!(parse_session("NSsid:\t7\t0\n"), Some(7));
        assert_eq!(parse_session("Tgid:\t9\n"), None);
    }

    #[test]
    fn only_fatal_and_interrupting_signals_end_a_wait() {
        let ends = |signal, other: &str, interrupting| {
            let status = format!("ShdPnd:\t{0:016x}\n{other}:\t{0:016x}\n", bit(signal));
            has_pending_signal(&status, interrupting)
        };
        let int = bit(libc::SIGINT);
        assert!(ends(libc::SIGKILL, "SigPnd", 0));
        assert!(ends(libc::SIGQUIT, "SigPnd", 0));
        assert!(ends(libc::SIGINT, "SigCgt", int));
        assert!(!ends(libc::SIGINT, "SigCgt", 0));
        assert!(!ends(libc::SIGINT, "SigBlk", int));
        assert!(!ends(libc::SIGQUIT, "SigCgt", int));
        assert!(!ends(libc::SIGALRM, "SigCgt", int));
    }
}

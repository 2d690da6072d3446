//! Facts about the thread behind a request that FUSE does not deliver, read from `/proc`.
//!
//! The FUSE library answers `FUSE_INTERRUPT` itself, and the kernel removes `O_TRUNC` from open
//! requests. Invariant: both facts only shorten a wait. File content never depends on them, so a
//! thread that `/proc` does not show is served correctly. Threads: any.

use std::time::Duration;

/// How often to look at a thread that has sent its request but is not asleep yet.
const SYSCALL_ATTEMPTS: usize = 100;

const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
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

    /// Whether a pending signal asks the thread to stop waiting.
    pub(super) fn is_interrupted(self) -> bool {
        let status = self.read("status");
        status.is_some_and(|status| has_pending_signal(&status, self.interrupting))
    }

    /// Whether any signal waits for the thread, as one that ends the wait for a lock does. Another thread
    /// may be about to take a signal to the process, so that counts only if `was_shared` has seen it before.
    pub(super) fn has_any_signal(self, was_shared: &mut bool) -> bool {
        let status = self.read("status").unwrap_or_default();
        let is_pending = |name| signal_set(&status, name) & !signal_set(&status, "SigBlk:") != 0;
        let is_main = status
            .lines()
            .any(|line| line.strip_prefix("Tgid:").map(str::trim) == Some(&self.id.to_string()));
        let is_lasting = std::mem::replace(was_shared, is_pending("ShdPnd:"));
        is_pending("SigPnd:") || *was_shared && (is_main || is_lasting)
    }

    /// Whether the thread's current `open` call has `O_TRUNC`, if that can be found out.
    pub(super) fn truncates(self) -> Option<bool> {
        for _ in 0..SYSCALL_ATTEMPTS {
            let call = self.read("syscall")?;
            if !call.starts_with("running") {
                return Some(open_flags(&call)? & i64::from(libc::O_TRUNC) != 0);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        None
    }
}

fn signal_set(status: &str, name: &str) -> u64 {
    let value = status.lines().find_map(|line| line.strip_prefix(name));
    value.map_or(0, |hex| u64::from_str_radix(hex.trim(), 16).unwrap_or(0))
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

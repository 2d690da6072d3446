//! A group of threads that stands for a process: it has its own clock, environment, output and sockets.
//!
//! The threads of a process that has ended never run again. Their memory stays, and so do their locks.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsString, c_int};
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::turns::{self, deadline_after, own_id, with_world};
use crate::world::{Nanoseconds, ThreadId, WaitReason};

/// A position in the list of processes. The thread that starts the scheduler is in process 0.
pub(crate) type ProcessId = usize;

/// Takes the arguments, and returns the exit code.
pub type ProcessMain = Arc<dyn Fn(Vec<OsString>) -> u8 + Send + Sync>;

/// The machine on which a process runs.
#[derive(Clone, Debug, Default)]
pub struct ProcessSetup {
    /// The only IP address to which the process can connect by TCP.
    pub address: Option<Ipv4Addr>,
    /// The files that are open below this directory are closed when the process ends.
    pub disk: Option<PathBuf>,
    /// How far the wall clock is ahead.
    pub clock_error_seconds: i64,
    /// Further variables of the environment, as `NAME=VALUE`.
    pub variables: Vec<OsString>,
}

/// How a process has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessEnd {
    /// Its main function has returned this code.
    Exited(u8),
    /// It was killed.
    Killed,
}

/// What a process has printed.
#[derive(Clone, Debug, Default)]
pub struct ProcessOutput {
    /// The standard output.
    pub stdout: Vec<u8>,
    /// The standard error.
    pub stderr: Vec<u8>,
}

impl ProcessOutput {
    pub(crate) fn append(&mut self, fd: c_int, bytes: &[u8]) {
        if fd == libc::STDOUT_FILENO {
            self.stdout.extend_from_slice(bytes);
        } else {
            self.stderr.extend_from_slice(bytes);
        }
    }
}

/// A socket that a process has opened, and may have closed since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OwnedSocket {
    device: u64,
    inode: u64,
}

impl OwnedSocket {
    pub(crate) fn new(fd: c_int) -> Self {
        // SAFETY: all zeros are a valid `stat`, which stays as it is if the descriptor is closed.
        let status = unsafe {
            let mut status: libc::stat = std::mem::zeroed();
            libc::fstat(fd, &raw mut status);
            status
        };
        Self {
            device: status.st_dev,
            inode: status.st_ino,
        }
    }
}

#[derive(Default)]
pub(crate) struct ProcessState {
    pub(crate) setup: ProcessSetup,
    pub(crate) variables: BTreeMap<Vec<u8>, &'static CStr>,
    pub(crate) output: ProcessOutput,
    pub(crate) sockets: BTreeMap<c_int, OwnedSocket>,
    pub(crate) stalled_until: Nanoseconds,
    /// The process is killed before the disk call that finds 0 here.
    pub(crate) disk_calls_left: Option<u64>,
    /// Only the disk calls on paths with this text count.
    pub(crate) crash_place: &'static str,
    pub(crate) busy_until: Nanoseconds,
    main: Option<ProcessMain>,
    end: Option<ProcessEnd>,
}

impl std::fmt::Debug for ProcessState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.setup.fmt(f)
    }
}

impl ProcessState {
    fn add_variables(&mut self, variables: &[OsString]) {
        for variable in variables {
            let mut parts = variable.as_bytes().splitn(2, |byte| *byte == b'=');
            let name = parts.next().unwrap_or_default().to_vec();
            let value = CString::new(parts.next().unwrap_or_default()).expect("no zero byte");
            self.variables
                .insert(name, Box::leak(value.into_boxed_c_str()));
        }
    }
}

fn scheduled_id() -> ThreadId {
    own_id().expect("the thread is scheduled")
}

fn list_open_files(disk: &Path) -> Vec<c_int> {
    let entries = fs::read_dir("/proc/self/fd")
        .expect("/proc is mounted")
        .flatten();
    let on_disk = entries
        .filter(|entry| fs::read_link(entry.path()).is_ok_and(|file| file.starts_with(disk)));
    on_disk
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// A handle of a process. Only scheduled threads may use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process(ProcessId);

impl Process {
    /// Starts a process, which ends when `main` returns.
    pub fn start(setup: ProcessSetup, arguments: Vec<OsString>, main: ProcessMain) -> Self {
        let mut state = ProcessState::default();
        state.add_variables(&setup.variables);
        state.setup = setup;
        state.main = Some(main);
        let process = with_world(|world| {
            world.processes.push(state);
            Self(world.processes.len() - 1)
        });
        process.start_main(arguments);
        process
    }

    pub(crate) fn current() -> Self {
        let id = scheduled_id();
        Self(with_world(|world| world.threads[id].process))
    }

    fn with_state<T>(self, work: impl FnOnce(&mut ProcessState) -> T) -> T {
        with_world(|world| work(&mut world.processes[self.0]))
    }

    fn spawn(self, work: impl FnOnce() + Send + 'static) -> ThreadId {
        // A new thread gets no turn before its creator waits, so the last thread is the new one.
        drop(std::thread::spawn(work));
        with_world(|world| {
            let id = world.threads.len() - 1;
            world.threads[id].process = self.0;
            id
        })
    }

    fn start_main(self, arguments: Vec<OsString>) {
        let main = self
            .with_state(|state| state.main.clone())
            .expect("process 0 is not started");
        self.spawn(move || self.end(ProcessEnd::Exited(main(arguments))));
    }

    /// Ends the process's threads but the calling one, and closes its sockets and files.
    fn clear(self) {
        let caller = scheduled_id();
        with_world(|world| {
            for id in world.list_threads(self.0) {
                if id != caller {
                    world.end_thread(id);
                }
            }

            let state = &mut world.processes[self.0];
            let mut sockets = std::mem::take(&mut state.sockets);
            sockets.retain(|fd, socket| OwnedSocket::new(*fd) == *socket);
            let files = state.setup.disk.as_deref().map(list_open_files);
            // The numbers stay taken, because caches that all processes share may still close them.
            let null = File::open("/dev/null").expect("/dev/null opens");
            for fd in sockets.into_keys().chain(files.unwrap_or_default()) {
                // SAFETY: the call takes no pointer, and the owners of the descriptor never run again.
                unsafe { libc::dup3(null.as_raw_fd(), fd, libc::O_CLOEXEC) };
            }
        });
    }

    pub(crate) fn end(self, end: ProcessEnd) {
        if self.is_running() {
            self.clear();
            with_world(|world| {
                world.processes[self.0].end = Some(end);
                world.wake(WaitReason::ProcessEnd(self.0), usize::MAX);
            });
        }
    }

    /// Starts the main function afresh, as after `exec`. The caller must not go on.
    pub(crate) fn replace(self, arguments: Vec<OsString>, variables: &[OsString]) {
        self.clear();
        self.with_state(|state| state.add_variables(variables));
        self.start_main(arguments);
    }

    /// Returns whether the process has not ended yet.
    #[must_use]
    pub fn is_running(self) -> bool {
        self.with_state(|state| state.end.is_none())
    }

    /// Waits for the end of the process. Returns `None` if the time runs out.
    pub fn wait(self, limit: Duration) -> Option<ProcessEnd> {
        if self.is_running() {
            turns::wait(
                scheduled_id(),
                Some(WaitReason::ProcessEnd(self.0)),
                deadline_after(limit),
            );
        }
        self.with_state(|state| state.end)
    }

    /// Runs `work` on a new thread of the process. Returns `None` if the process ends or the time runs out first.
    pub fn run<T: Send + 'static>(
        self,
        limit: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        if !self.is_running() {
            return None;
        }
        let (sender, result) = mpsc::channel();
        let thread = self.spawn(move || drop(sender.send(work())));
        turns::wait(
            scheduled_id(),
            Some(WaitReason::ThreadEnd(thread)),
            deadline_after(limit),
        );
        result.try_recv().ok()
    }

    /// Ends the process at once.
    pub fn kill(self) {
        self.end(ProcessEnd::Killed);
    }

    /// Lets the process make `count` further calls that sync, rename or unlink a file, and kills it at the next.
    pub fn kill_after_disk_calls(self, count: u64) {
        self.kill_after_disk_calls_in("", count);
    }

    /// Like [`Self::kill_after_disk_calls`], but counts only the calls on paths that contain `place`.
    pub fn kill_after_disk_calls_in(self, place: &'static str, count: u64) {
        self.with_state(|state| {
            state.crash_place = place;
            state.disk_calls_left = Some(count);
        });
    }

    /// For a time, lets threads of the process wait for their turn now and then, as on a busy machine.
    pub fn keep_busy(self, time: Duration) {
        let deadline = deadline_after(time);
        self.with_state(|state| state.busy_until = deadline);
    }

    /// Breaks the process's connections. Unlike a kill, that lets it release the locks that all processes share.
    pub fn disconnect(self) {
        for (fd, socket) in self.with_state(|state| state.sockets.clone()) {
            if OwnedSocket::new(fd) == socket {
                // SAFETY: the call takes no pointer.
                unsafe { libc::shutdown(fd, libc::SHUT_RDWR) };
            }
        }
    }

    /// Keeps all threads of the process from running for a time.
    pub fn stall(self, time: Duration) {
        let deadline = deadline_after(time);
        self.with_state(|state| state.stalled_until = deadline);
    }

    /// Keeps about a quarter of the process's threads from running for a time.
    pub fn stall_some_threads(self, time: Duration) {
        let deadline = deadline_after(time);
        with_world(|world| {
            for id in world.list_threads(self.0) {
                if world.rng.u8(..4) == 0 {
                    world.threads[id].stalled_until = deadline;
                }
            }
        });
    }

    /// Returns what the process has printed since the last call.
    #[must_use]
    pub fn take_output(self) -> ProcessOutput {
        self.with_state(|state| std::mem::take(&mut state.output))
    }
}

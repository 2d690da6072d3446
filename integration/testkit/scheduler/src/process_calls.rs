//! Replaces the calls for the environment, for `exec`, and for real child processes such as git.
//!
//! A child runs to its end within the call that starts it, so its speed decides nothing. Its input must
//! therefore be complete at that time, and its output must fit a pipe. The shell that ends a repack with its node only
//! waits, so it alone outlasts that call.

use std::ffi::{CStr, OsStr, OsString, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicPtr, Ordering};

use libc::pid_t;

use crate::original::{call_original, last_errno};
use crate::process::Process;
use crate::turns::{self, own_id, with_world};

/// The most that an unprivileged process gets by default.
const PIPE_BYTES: c_int = 1 << 20;

/// The script of the shell in `src/storage/git/tether.rs`.
const TETHER_SCRIPT: &str = "read -r line; kill -s TERM 0";

unsafe extern "C" {
    static mut environ: *const *const c_char;
}

/// The environment of the real process. Rust replaces it before an `exec`, and all processes share it.
static REAL_ENVIRONMENT: AtomicPtr<*const c_char> = AtomicPtr::new(std::ptr::null_mut());

pub(crate) fn save_environment() {
    // SAFETY: no other thread changes the environment.
    REAL_ENVIRONMENT.store(unsafe { environ }.cast_mut(), Ordering::SeqCst);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getenv(name: *const c_char) -> *const c_char {
    // SAFETY: the caller vouches for the name.
    unsafe {
        let key = CStr::from_ptr(name).to_bytes();
        let own = own_id()
            .and_then(|id| with_world(|world| world.process_of(id).variables.get(key).copied()));
        match own {
            Some(value) => value.as_ptr(),
            None => call_original!(c"getenv": fn(*const c_char) -> *const c_char, name),
        }
    }
}

/// # Safety
/// `list` must point to strings, and end with a null pointer.
unsafe fn read_strings(list: *const *const c_char) -> Vec<OsString> {
    // SAFETY: see above.
    let read = |index| unsafe {
        Some(*list.add(index))
            .filter(|text| !text.is_null())
            .map(|text| CStr::from_ptr(text))
    };
    let texts = (0..).map_while(read);
    texts
        .map(|text| OsStr::from_bytes(text.to_bytes()).to_owned())
        .collect()
}

/// Starts the caller's process afresh, whichever program the caller names.
#[unsafe(no_mangle)]
unsafe extern "C" fn execvp(program: *const c_char, arguments: *const *const c_char) -> c_int {
    // SAFETY: the caller vouches for the pointers, and has set `environ` for the new program.
    unsafe {
        let Some(id) = own_id() else {
            return call_original!(c"execvp": fn(*const c_char, *const *const c_char) -> c_int, program, arguments);
        };
        // Rust restores the default for the new program, which would end the whole simulation.
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
        let variables = read_strings(environ);
        environ = REAL_ENVIRONMENT.load(Ordering::SeqCst);
        Process::current().replace(read_strings(arguments), &variables);
        turns::freeze(id)
    }
}

fn await_exit(child: pid_t) {
    // SAFETY: all zeros are a valid `siginfo_t`, and the pointer is valid for the call.
    unsafe {
        let mut info = std::mem::zeroed();
        let options = libc::WEXITED | libc::WNOWAIT;
        while libc::waitid(libc::P_PID, child as libc::id_t, &raw mut info, options) != 0
            && last_errno() == libc::EINTR
        {}
    }
}

#[unsafe(no_mangle)]
extern "C" fn fork() -> pid_t {
    // SAFETY: the call takes no arguments.
    let child = unsafe { call_original!(c"fork": fn() -> pid_t,) };
    if child == 0 {
        turns::set_own_id(None);
    } else if child > 0 && own_id().is_some() {
        await_exit(child);
    }
    child
}

#[unsafe(no_mangle)]
unsafe extern "C" fn posix_spawnp(
    child: *mut pid_t,
    program: *const c_char,
    actions: *const c_void,
    attributes: *const c_void,
    arguments: *const c_void,
    variables: *const c_void,
) -> c_int {
    // SAFETY: the caller vouches for the pointers, and a call that succeeds has stored the id.
    unsafe {
        let error = call_original!(
            c"posix_spawnp": fn(*mut pid_t, *const c_char, *const c_void, *const c_void, *const c_void, *const c_void) -> c_int,
            child, program, actions, attributes, arguments, variables
        );
        let is_tether = || read_strings(arguments.cast()).contains(&TETHER_SCRIPT.into());
        if error == 0 && own_id().is_some() && !is_tether() {
            await_exit(*child);
        }
        error
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pipe2(ends: *mut c_int, flags: c_int) -> c_int {
    // SAFETY: the caller vouches for the pointer, and a call that succeeds has stored the descriptors.
    unsafe {
        let result = call_original!(c"pipe2": fn(*mut c_int, c_int) -> c_int, ends, flags);
        if result == 0 && own_id().is_some() {
            libc::fcntl(*ends, libc::F_SETPIPE_SZ, PIPE_BYTES);
        }
        result
    }
}

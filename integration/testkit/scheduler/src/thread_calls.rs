//! Replaces the calls that start, join and synchronize threads. Rust's locks and channels wait on futexes.

use std::ffi::{c_int, c_long, c_void};
use std::sync::atomic::{AtomicU32, Ordering};

use libc::{pthread_attr_t, pthread_t, timespec};

use crate::original::{call_original, fail, system_call};
use crate::time_calls::{getrandom, read_nanoseconds};
use crate::turns::{self, own_id, with_world};
use crate::world::{NEVER, ThreadId, WaitReason};

type ThreadBody = unsafe extern "C" fn(*mut c_void) -> *mut c_void;

/// The key whose destructor ends a thread's last turn. It runs after the destructors of thread-local values.
static EXIT_KEY: AtomicU32 = AtomicU32::new(0);

struct ThreadStart {
    id: ThreadId,
    turn: &'static AtomicU32,
    body: ThreadBody,
    argument: *mut c_void,
}

pub(crate) fn create_exit_key() {
    let mut key = 0;
    // SAFETY: the pointer is valid for the call.
    unsafe { libc::pthread_key_create(&raw mut key, Some(end_last_turn)) };
    EXIT_KEY.store(key, Ordering::SeqCst);
}

extern "C" fn end_last_turn(_: *mut c_void) {
    if let Some(id) = own_id() {
        turns::leave(id);
    }
}

unsafe extern "C" fn enter_thread(start: *mut c_void) -> *mut c_void {
    let start = start.cast::<ThreadStart>();
    // SAFETY: `pthread_create` has boxed the value for this thread alone.
    unsafe {
        turns::await_turn((*start).turn);
        let start = Box::from_raw(start);
        turns::set_own_id(Some(start.id));
        libc::pthread_setspecific(EXIT_KEY.load(Ordering::SeqCst), std::ptr::dangling());
        (start.body)(start.argument)
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    handle: *mut pthread_t,
    attributes: *const pthread_attr_t,
    body: ThreadBody,
    argument: *mut c_void,
) -> c_int {
    // SAFETY: the caller vouches for the pointers.
    let create = |body: ThreadBody, argument: *mut c_void| unsafe {
        call_original!(c"pthread_create": fn(*mut pthread_t, *const pthread_attr_t, ThreadBody, *mut c_void) -> c_int, handle, attributes, body, argument)
    };
    let Some(creator) = own_id() else {
        return create(body, argument);
    };
    with_world(|world| {
        let id = world.add_thread(world.threads[creator].process);
        let turn = world.threads[id].turn;
        let start = Box::new(ThreadStart {
            id,
            turn,
            body,
            argument,
        });
        let error = create(enter_thread, Box::into_raw(start).cast());
        if error == 0 {
            // SAFETY: the call has stored the handle.
            world.threads[id].handle = unsafe { *handle };
            world.make_ready(id);
        } else {
            world.end_thread(id);
        }
        error
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int {
    if let Some(id) = own_id() {
        let running = with_world(|world| {
            let mut threads = world.threads.iter();
            threads.rposition(|thread| thread.handle == handle && !thread.has_ended)
        });
        if let Some(other) = running {
            turns::wait(id, Some(WaitReason::ThreadEnd(other)), NEVER);
        }
    }
    // SAFETY: the caller vouches for the arguments.
    unsafe {
        call_original!(c"pthread_join": fn(pthread_t, *mut *mut c_void) -> c_int, handle, result)
    }
}

#[unsafe(no_mangle)]
extern "C" fn sched_yield() -> c_int {
    match own_id() {
        Some(id) => turns::yield_turn(id),
        // SAFETY: the call takes no arguments.
        None => _ = unsafe { system_call(libc::SYS_sched_yield, [0; 6]) },
    }
    0
}

/// # Safety
/// `word` must point to a futex, and `timeout` must be null or valid.
unsafe fn serve_futex(
    id: ThreadId,
    word: *const u32,
    operation: c_int,
    value: u32,
    timeout: *const timespec,
) -> c_long {
    let reason = WaitReason::Futex(word as usize);
    let operation = operation & !libc::FUTEX_PRIVATE_FLAG;
    if operation == libc::FUTEX_WAKE {
        let count = with_world(|world| world.wake(reason, value as usize));
        turns::allow_preemption(id);
        return count as c_long;
    }

    // SAFETY: see above.
    let (current, timeout) = unsafe { (*word, timeout.as_ref().map(read_nanoseconds)) };
    if current != value {
        return fail(libc::EAGAIN).into();
    }
    let deadline = match (operation, timeout) {
        (libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET, None) => NEVER,
        (libc::FUTEX_WAIT, Some(time)) => with_world(|world| world.now.saturating_add(time)),
        (libc::FUTEX_WAIT_BITSET, Some(deadline)) => deadline,
        _ => panic!("the scheduler lacks the futex operation {operation}"),
    };
    if turns::wait(id, Some(reason), deadline) {
        0
    } else {
        fail(libc::ETIMEDOUT).into()
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    // SAFETY: the caller vouches for the arguments of the call that it names.
    unsafe {
        match (own_id(), number) {
            (Some(id), libc::SYS_futex) => serve_futex(id, a as _, b as c_int, c as u32, d as _),
            (Some(_), libc::SYS_getrandom) => getrandom(a as _, b, 0) as c_long,
            _ => system_call(number, [a, b, c, d, e, f]),
        }
    }
}

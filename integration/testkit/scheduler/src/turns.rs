//! Passes the turn from one real thread to the next.

use std::cell::Cell;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use crate::original::system_call;
use crate::spin_guard;
use crate::world::{NEVER, Nanoseconds, ThreadId, WaitReason, World};

/// Never contended, because a thread holds the lock only during its turn.
static WORLD: Mutex<Option<World>> = Mutex::new(None);
/// The kernel's id of a thread that has had its last turn, and may still be freeing memory.
static LEAVING_THREAD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static OWN_ID: Cell<Option<ThreadId>> = const { Cell::new(None) };
}

/// What a run has done so far. Two runs of one seed have equal summaries.
#[derive(Clone, Copy, Debug)]
pub struct RunSummary {
    /// The number of turns.
    pub switches: u64,
    /// The number of packets that nodes have sent.
    pub packets: u64,
    /// A hash of the order and the times of all turns.
    pub digest: u64,
}

/// Puts the calling thread, and the threads that it starts, under the scheduler.
///
/// The process needs a network namespace of its own. It replays exactly only without address randomization.
pub fn start(seed: u64) {
    let mut world = World::new(seed);
    let id = world.add_thread(0);
    *WORLD.try_lock().expect("no thread is scheduled yet") = Some(world);
    crate::thread_calls::create_exit_key();
    crate::process_calls::save_environment();
    spin_guard::start();
    OWN_ID.set(Some(id));
}

/// Returns what the run has done so far.
#[must_use]
pub fn summarize() -> RunSummary {
    with_world(|world| RunSummary {
        switches: world.switches,
        packets: world.network.packet_count,
        digest: world.digest,
    })
}

/// Returns the calling thread's id, if the thread is scheduled.
pub(crate) fn own_id() -> Option<ThreadId> {
    OWN_ID.get()
}

pub(crate) fn set_own_id(id: Option<ThreadId>) {
    OWN_ID.set(id);
}

/// Runs `work` on the shared state. Meanwhile, the functions of the C library are the original ones.
pub(crate) fn with_world<T>(work: impl FnOnce(&mut World) -> T) -> T {
    let id = OWN_ID.take();
    spin_guard::note_progress();
    let mut world = WORLD.try_lock().expect("only one thread has the turn");
    let result = work(world.as_mut().expect("the scheduler has started"));
    drop(world);
    OWN_ID.set(id);
    result
}

pub(crate) fn deadline_after(time: Duration) -> Nanoseconds {
    let time = u64::try_from(time.as_nanos()).unwrap_or(NEVER);
    with_world(|world| world.now.saturating_add(time))
}

fn call_futex(word: &AtomicU32, operation: i32, value: usize) {
    let operation = (operation | libc::FUTEX_PRIVATE_FLAG) as usize;
    // SAFETY: the word outlives the call.
    unsafe {
        system_call(
            libc::SYS_futex,
            [word.as_ptr() as usize, operation, value, 0, 0, 0],
        )
    };
}

pub(crate) fn await_turn(turn: &AtomicU32) {
    spin_guard::set_awaits_turn(true);
    while turn.swap(0, Ordering::SeqCst) == 0 {
        call_futex(turn, libc::FUTEX_WAIT, 0);
    }
    spin_guard::set_awaits_turn(false);

    // Otherwise the addresses of later allocations would depend on the kernel's scheduling.
    let leaving = LEAVING_THREAD.swap(0, Ordering::SeqCst);
    let arguments = [std::process::id() as usize, leaving, 0, 0, 0, 0];
    // SAFETY: the signal 0 only asks whether the thread exists, and yielding takes no arguments.
    unsafe {
        while leaving != 0 && system_call(libc::SYS_tgkill, arguments) == 0 {
            system_call(libc::SYS_sched_yield, [0; 6]);
        }
    }
}

/// Returns the futex of the thread that runs next.
fn choose_turn(world: &mut World) -> &'static AtomicU32 {
    let Some(next) = world.choose_next() else {
        eprintln!("the simulation is in a deadlock: every thread waits without a deadline");
        std::process::abort();
    };
    world.threads[next].turn
}

fn give_turn(turn: &AtomicU32) {
    turn.store(1, Ordering::SeqCst);
    call_futex(turn, libc::FUTEX_WAKE, 1);
}

/// Lets `prepare` put the calling thread among the waiting or the ready, and waits for its next turn.
fn switch(id: ThreadId, prepare: impl FnOnce(&mut World)) {
    let (own, next) = with_world(|world| {
        prepare(world);
        (world.threads[id].turn, choose_turn(world))
    });
    if !std::ptr::eq(own, next) {
        give_turn(next);
        await_turn(own);
    }
}

/// Waits for a reason or a deadline. Returns false at the deadline.
pub(crate) fn wait(id: ThreadId, reason: Option<WaitReason>, deadline: Nanoseconds) -> bool {
    switch(id, |world| world.suspend(id, reason, deadline));
    with_world(|world| !world.threads[id].has_timed_out)
}

pub(crate) fn yield_turn(id: ThreadId) {
    switch(id, |world| world.make_ready(id));
}

/// Gives up the turn if the seed says so.
pub(crate) fn allow_preemption(id: ThreadId) {
    if with_world(|world| world.rng.u32(..world.preemption_odds) == 0) {
        yield_turn(id);
    }
}

/// Stops the calling thread where it is, without any destructor.
pub(crate) fn freeze(id: ThreadId) -> ! {
    switch(id, |world| world.end_thread(id));
    unreachable!("a thread that has ended gets no turn");
}

/// Ends the last turn of a thread that has run its destructors.
pub(crate) fn leave(id: ThreadId) {
    let next = with_world(|world| {
        world.end_thread(id);
        choose_turn(world)
    });
    OWN_ID.set(None);
    // SAFETY: the call takes no arguments.
    let kernel_id = unsafe { system_call(libc::SYS_gettid, [0; 6]) };
    LEAVING_THREAD.store(kernel_id as usize, Ordering::SeqCst);
    give_turn(next);
}

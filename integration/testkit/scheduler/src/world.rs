//! The threads, what each waits for, and the choice of the next one to run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ffi::{c_int, c_short};
use std::sync::atomic::AtomicU32;

use fastrand::Rng;

use crate::disk_calls::FileTimes;
use crate::network::VirtualNetwork;
use crate::process::{ProcessId, ProcessState};

/// A thread's position in [`World::threads`].
pub(crate) type ThreadId = usize;
/// Virtual nanoseconds since the machines were switched on.
pub(crate) type Nanoseconds = u64;

pub(crate) const NEVER: Nanoseconds = u64::MAX;
pub(crate) const SECOND: Nanoseconds = 1_000_000_000;
/// The virtual cost of a switch between threads.
const SWITCH_TIME: Nanoseconds = 2_000;
/// While threads are ready, descriptors are polled at one in so many switches.
const POLL_ODDS: u32 = 8;
/// In a busy process, one in so many turns comes late.
const DELAY_ODDS: u32 = 12;
const DELAY_MAX: Nanoseconds = SECOND / 20;

/// What a thread waits for, besides a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WaitReason {
    Futex(usize),
    ThreadEnd(ThreadId),
    ProcessEnd(ProcessId),
    /// Comes last, so that one range of the waiters has all descriptors.
    Descriptor(c_int, c_short),
}

#[derive(Debug)]
pub(crate) struct ScheduledThread {
    pub(crate) process: ProcessId,
    /// The real futex on which the thread sleeps until its turn.
    pub(crate) turn: &'static AtomicU32,
    pub(crate) handle: libc::pthread_t,
    pub(crate) has_ended: bool,
    pub(crate) has_timed_out: bool,
    pub(crate) stalled_until: Nanoseconds,
    reason: Option<WaitReason>,
    /// Counts the waits, so that the timer of an earlier wait has no effect.
    wait_number: u64,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Timer {
    due: Nanoseconds,
    thread: ThreadId,
    wait_number: u64,
    /// The thread's wait has ended already, and only a stall keeps the thread from running.
    ends_stall: bool,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: Nanoseconds,
    pub(crate) rng: Rng,
    /// A thread that could go on gives up its turn at one in so many occasions.
    pub(crate) preemption_odds: u32,
    pub(crate) threads: Vec<ScheduledThread>,
    pub(crate) processes: Vec<ProcessState>,
    pub(crate) network: VirtualNetwork,
    pub(crate) file_times: FileTimes,
    pub(crate) switches: u64,
    /// A hash of the order and the times of all turns.
    pub(crate) digest: u64,
    ready: Vec<ThreadId>,
    timers: BinaryHeap<Reverse<Timer>>,
    waiters: BTreeMap<WaitReason, VecDeque<ThreadId>>,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        Self {
            now: 1000 * SECOND,
            preemption_odds: 1 << rng.u32(1..6),
            rng,
            threads: Vec::new(),
            processes: vec![ProcessState::default()],
            network: VirtualNetwork::open(),
            file_times: FileTimes::new(),
            switches: 0,
            digest: 0,
            ready: Vec::new(),
            timers: BinaryHeap::new(),
            waiters: BTreeMap::new(),
        }
    }

    pub(crate) fn add_thread(&mut self, process: ProcessId) -> ThreadId {
        self.threads.push(ScheduledThread {
            process,
            turn: Box::leak(Box::default()),
            handle: 0,
            has_ended: false,
            has_timed_out: false,
            stalled_until: 0,
            reason: None,
            wait_number: 0,
        });
        self.threads.len() - 1
    }

    pub(crate) fn process_of(&mut self, thread: ThreadId) -> &mut ProcessState {
        &mut self.processes[self.threads[thread].process]
    }

    pub(crate) fn list_threads(&self, process: ProcessId) -> Vec<ThreadId> {
        let is_member = |id: &ThreadId| {
            let thread = &self.threads[*id];
            thread.process == process && !thread.has_ended
        };
        (0..self.threads.len()).filter(is_member).collect()
    }

    /// Lets the running thread wait.
    pub(crate) fn suspend(
        &mut self,
        id: ThreadId,
        reason: Option<WaitReason>,
        deadline: Nanoseconds,
    ) {
        self.threads[id].reason = reason;
        self.threads[id].has_timed_out = false;
        if let Some(reason) = reason {
            self.waiters.entry(reason).or_default().push_back(id);
        }
        if deadline != NEVER {
            self.set_timer(id, deadline, false);
        }
    }

    fn set_timer(&mut self, thread: ThreadId, due: Nanoseconds, ends_stall: bool) {
        self.timers.push(Reverse(Timer {
            due,
            thread,
            wait_number: self.threads[thread].wait_number,
            ends_stall,
        }));
    }

    fn end_wait(&mut self, id: ThreadId) {
        self.threads[id].wait_number += 1;
        if let Some(reason) = self.threads[id].reason.take()
            && let Some(queue) = self.waiters.get_mut(&reason)
        {
            queue.retain(|waiter| *waiter != id);
            if queue.is_empty() {
                self.waiters.remove(&reason);
            }
        }
    }

    pub(crate) fn make_ready(&mut self, id: ThreadId) {
        self.end_wait(id);
        self.ready.push(id);
    }

    /// Wakes up to `most` threads, the longest waiting first. Returns their number.
    pub(crate) fn wake(&mut self, reason: WaitReason, most: usize) -> usize {
        let mut count = 0;
        while count < most
            && let Some(id) = self.waiters.get(&reason).and_then(VecDeque::front)
        {
            self.make_ready(*id);
            count += 1;
        }
        count
    }

    /// Makes sure that a thread never runs again.
    pub(crate) fn end_thread(&mut self, id: ThreadId) {
        self.end_wait(id);
        self.ready.retain(|ready| *ready != id);
        self.threads[id].has_ended = true;
        self.wake(WaitReason::ThreadEnd(id), usize::MAX);
    }

    /// Chooses the thread that runs next, and lets time pass until there is one. Returns `None` in a deadlock.
    pub(crate) fn choose_next(&mut self) -> Option<ThreadId> {
        self.now += SWITCH_TIME;
        let mut may_be_readable = true;
        loop {
            may_be_readable |= self.network.deliver_due(self.now);
            self.fire_timers();
            if may_be_readable && (self.ready.is_empty() || self.rng.u32(..POLL_ODDS) == 0) {
                self.poll_descriptors();
                may_be_readable = false;
            }
            if self.ready.is_empty() {
                let timer = self.timers.peek().map(|Reverse(timer)| timer.due);
                self.now = timer.into_iter().chain(self.network.next_arrival()).min()?;
                continue;
            }

            let id = self.ready.swap_remove(self.rng.usize(..self.ready.len()));
            if self.now < self.process_of(id).busy_until && self.rng.u32(..DELAY_ODDS) == 0 {
                let delayed_until = self.now + self.rng.u64(..DELAY_MAX);
                let stalled_until = &mut self.threads[id].stalled_until;
                *stalled_until = delayed_until.max(*stalled_until);
            }
            let stalled_until = self.threads[id]
                .stalled_until
                .max(self.process_of(id).stalled_until);
            if stalled_until > self.now {
                self.set_timer(id, stalled_until, true);
                continue;
            }
            self.switches += 1;
            self.digest = (self.digest ^ self.now ^ id as u64)
                .wrapping_mul(0x0100_0000_01b3)
                .rotate_left(5);
            return Some(id);
        }
    }

    fn fire_timers(&mut self) {
        while let Some(Reverse(timer)) = self.timers.peek() {
            let id = timer.thread;
            let is_current = self.threads[id].wait_number == timer.wait_number;
            if is_current && timer.due > self.now {
                return;
            }
            if is_current {
                self.threads[id].has_timed_out |= !timer.ends_stall;
                self.make_ready(id);
            }
            self.timers.pop();
        }
    }

    fn poll_descriptors(&mut self) {
        let mut polled = Vec::new();
        for (reason, _) in self.waiters.range(WaitReason::Descriptor(0, 0)..) {
            if let WaitReason::Descriptor(fd, events) = *reason {
                polled.push(libc::pollfd {
                    fd,
                    events,
                    revents: 0,
                });
            }
        }
        // SAFETY: the pointer and the length describe the vector.
        unsafe { libc::poll(polled.as_mut_ptr(), polled.len() as libc::nfds_t, 0) };
        for entry in polled.iter().filter(|entry| entry.revents != 0) {
            self.wake(WaitReason::Descriptor(entry.fd, entry.events), usize::MAX);
        }
    }
}

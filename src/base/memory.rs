//! The memory that the node may use, and the parts of it that clients get.
//!
//! A failed allocation ends the process, and the folder with it. A request therefore claims its buffers, or waits for
//! its turn, before it allocates. The limits follow the machine, so a large node refuses nothing that it can hold.
//!
//! Invariant: no limit here applies to the commits of members, or decides the content of a view. Threads: any.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A claim of up to this size always succeeds, so that large requests cannot lock out small ones.
const FREE_CLAIM_BYTES: u64 = 256 << 10;
/// What a commit needs for each file or directory that it changes.
const CHANGED_ENTRY_BYTES: u64 = 3 << 10;
/// A [`WorkQueue`] divides the memory into this many shares.
const QUEUE_SHARES: u32 = 1 << 16;

static MACHINE_BYTES: LazyLock<u64> = LazyLock::new(measure_machine);
/// The sum of all claims. Memory belongs to the process, so all gateways share this count.
static CLAIMED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Reads a short file of the kernel.
fn read_text(path: &str) -> Option<String> {
    let file = rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let mut bytes = [0_u8; 4096];
    let len = rustix::io::read(file, &mut bytes[..]).ok()?;
    Some(String::from_utf8_lossy(&bytes[..len]).into_owned())
}

/// Returns the memory of the machine, or the lowest limit of the process's control groups.
fn measure_machine() -> u64 {
    let info = rustix::system::sysinfo();
    let mut lowest =
        u64::try_from(i128::from(info.totalram) * i128::from(info.mem_unit)).unwrap_or(u64::MAX);

    let groups = read_text("/proc/self/cgroup").unwrap_or_default();
    for file in list_limit_files(&groups) {
        let limit = read_text(&file).and_then(|text| text.trim().parse().ok());
        lowest = lowest.min(limit.unwrap_or(u64::MAX));
    }
    lowest
}

/// Lists the files with the memory limits of a process's control groups, and of all groups above them.
fn list_limit_files(groups: &str) -> Vec<String> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let (mount, file, path) = match *Vec::from_iter(line.splitn(3, ':')) {
            ["0", "", path] => ("", "memory.max", path),
            [_, "memory", path] => ("/memory", "memory.limit_in_bytes", path),
            _ => continue,
        };
        let mut group = Some(path.trim_end_matches('/'));
        while let Some(path) = group {
            files.push(format!("/sys/fs/cgroup{mount}{path}/{file}"));
            group = path.rsplit_once('/').map(|(parent, _)| parent);
        }
    }
    files
}

/// Returns the bytes that the node may use. The limits of a running process can change.
#[must_use]
pub fn total_bytes() -> u64 {
    let limits = [Resource::Data, Resource::As].map(|resource| getrlimit(resource).current);
    limits.into_iter().flatten().fold(*MACHINE_BYTES, u64::min)
}

/// Returns the size of the largest object that a client may make the node read whole. A few copies exist at once.
#[must_use]
pub fn whole_object_bytes_max() -> u64 {
    total_bytes() / 16
}

/// Returns the most files, directories or refs that one request may change.
#[must_use]
pub fn changed_entries_max() -> u64 {
    total_bytes() / 2 / CHANGED_ENTRY_BYTES
}

/// Returns the most bytes that all [`MemoryClaim`]s have together.
#[must_use]
pub fn claimed_bytes_max() -> u64 {
    total_bytes() / 4
}

/// Other requests hold the memory that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node has too little memory for so many large requests at once")]
pub struct MemoryShortage;

impl MemoryShortage {
    /// What the client can do.
    pub const HINT: &str = "try again in a moment, or use another node";
}

/// Counts the buffers of one request against [`claimed_bytes_max`], until it is dropped.
#[derive(Debug, Default)]
pub struct MemoryClaim {
    bytes: u64,
}

impl MemoryClaim {
    /// Claims some bytes.
    ///
    /// # Errors
    /// See [`Self::grow_to`].
    pub fn new(bytes: u64) -> Result<Self, MemoryShortage> {
        let mut claim = Self::default();
        claim.grow_to(bytes)?;
        Ok(claim)
    }

    /// Raises the claim. The only claim may exceed the limit, so that a repeated request succeeds on an idle node.
    ///
    /// # Errors
    /// Fails if the other claims leave too little. The claim is then empty, because its request ends.
    pub fn grow_to(&mut self, bytes: u64) -> Result<(), MemoryShortage> {
        if bytes <= self.bytes.max(FREE_CLAIM_BYTES) {
            return Ok(());
        }

        let limit = claimed_bytes_max();
        let own = std::mem::take(&mut self.bytes);
        let mut claimed = CLAIMED_BYTES.load(Ordering::Relaxed);
        loop {
            let others = claimed - own;
            let fits = others == 0 || others.saturating_add(bytes) <= limit;
            let granted = if fits { bytes } else { 0 };
            let order = Ordering::Relaxed;
            match CLAIMED_BYTES.compare_exchange(claimed, others + granted, order, order) {
                Ok(_) => {
                    self.bytes = granted;
                    return fits.then_some(()).ok_or(MemoryShortage);
                }
                Err(current) => claimed = current,
            }
        }
    }
}

impl Drop for MemoryClaim {
    fn drop(&mut self) {
        CLAIMED_BYTES.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Bytes that keep their claim for as long as they exist.
#[derive(Debug)]
pub struct ClaimedBytes<T> {
    bytes: T,
    _claim: MemoryClaim,
}

impl<T: AsRef<[u8]>> ClaimedBytes<T> {
    /// Claims the memory of bytes that a client is to receive.
    ///
    /// # Errors
    /// See [`MemoryClaim::grow_to`].
    pub fn new(bytes: T) -> Result<Self, MemoryShortage> {
        Ok(Self {
            _claim: MemoryClaim::new(bytes.as_ref().len() as u64)?,
            bytes,
        })
    }
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for ClaimedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

/// Lets one piece of work run for each `MIB` MiB of memory. Work that still waits ends with its client.
#[derive(Debug)]
pub struct WorkQueue<const MIB: u64>(Arc<Semaphore>);

impl<const MIB: u64> Default for WorkQueue<MIB> {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(QUEUE_SHARES as usize)))
    }
}

impl<const MIB: u64> WorkQueue<MIB> {
    /// Waits for a turn, which lasts until the result is dropped.
    ///
    /// # Panics
    /// Never, because nothing closes the queue.
    pub async fn enter(&self) -> OwnedSemaphorePermit {
        let at_once = (total_bytes() / (MIB << 20)).clamp(2, QUEUE_SHARES.into());
        let shares = u32::try_from(u64::from(QUEUE_SHARES) / at_once).unwrap_or(1);
        let turn = self.0.clone().acquire_many_owned(shares).await;
        turn.expect("the queue is never closed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_of_control_groups_limit_the_memory() {
        let files = [
            "/sys/fs/cgroup/memory/box/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory.max",
        ];
        assert_eq!(list_limit_files("5:cpu:/box\n4:memory:/box\n0::/\n"), files);
    }
}

//! A user-space switch between TAP devices that adds delay and loss.
//!
//! The test machine's kernel may lack `netem`.

use std::collections::{BinaryHeap, HashMap};
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use harness::net::TestNetwork;
use harness::run;
use testkit::SeededRng;

/// The maximum number of queued frames. Further frames are dropped.
const QUEUE_MAX: usize = 20_000;

/// The delay and loss of every link.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkQuality {
    /// The one-way delay.
    pub(super) delay: Duration,
    /// Lost frames per 1,000.
    pub(super) loss: u32,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DelayedFrame {
    due: std::cmp::Reverse<(Instant, u64)>,
    port: usize,
    bytes: Vec<u8>,
}

#[derive(Debug)]
struct SwitchState {
    queue: Mutex<BinaryHeap<DelayedFrame>>,
    more: Condvar,
    stop: AtomicBool,
}

/// Forwards frames until dropped.
#[derive(Debug)]
pub(super) struct TapSwitch(Arc<SwitchState>);

impl TapSwitch {
    /// Connects the namespaces of a network without a bridge.
    pub(super) fn start(net: &TestNetwork, count: usize, link: LinkQuality) -> Self {
        let shared = Arc::new(SwitchState {
            queue: Mutex::default(),
            more: Condvar::new(),
            stop: AtomicBool::new(false),
        });
        let taps: Vec<Arc<File>> = (1..=count).map(|i| Arc::new(tap(net, i))).collect();
        let macs: Arc<Mutex<HashMap<[u8; 6], usize>>> = Arc::default();
        let ports = taps.len();
        for (port, tap) in taps.iter().cloned().enumerate() {
            let shared = shared.clone();
            let macs = macs.clone();
            std::thread::spawn(move || {
                let mut rng = SeededRng::new(port as u64);
                let mut number = port as u64;
                let mut buf = vec![0; 65_536];
                while !shared.stop.load(Ordering::Relaxed) {
                    let Ok(n) = (&*tap).read(&mut buf) else {
                        return;
                    };
                    let (Some(to), Some(from)) = (mac(&buf, 0), mac(&buf, 6)) else {
                        continue;
                    };
                    let known = {
                        let mut macs = macs.lock().expect("unpoisoned");
                        macs.insert(from, port);
                        macs.get(&to).copied()
                    };
                    let outs: Vec<usize> = match known {
                        Some(p) => vec![p],
                        None => (0..ports).filter(|p| *p != port).collect(),
                    };
                    let mut queue = shared.queue.lock().expect("unpoisoned");
                    for out in outs {
                        let lost = rng.permille(link.loss.into());
                        if lost || queue.len() >= QUEUE_MAX {
                            continue;
                        }
                        number += ports as u64;
                        queue.push(DelayedFrame {
                            due: std::cmp::Reverse((Instant::now() + link.delay, number)),
                            port: out,
                            bytes: buf[..n].to_vec(),
                        });
                    }
                    drop(queue);
                    shared.more.notify_one();
                }
            });
        }
        let out = shared.clone();
        std::thread::spawn(move || deliver(&out, &taps));
        Self(shared)
    }
}

impl Drop for TapSwitch {
    fn drop(&mut self) {
        self.0.stop.store(true, Ordering::Relaxed);
        self.0.more.notify_all();
    }
}

fn deliver(shared: &SwitchState, taps: &[Arc<File>]) {
    let mut queue = shared.queue.lock().expect("unpoisoned");
    while !shared.stop.load(Ordering::Relaxed) {
        let now = Instant::now();
        let wait = match queue.peek() {
            Some(f) if f.due.0.0 <= now => {
                let f = queue.pop().expect("peeked");
                drop(queue);
                // The frame is lost if the device is down.
                let _ = (&*taps[f.port]).write(&f.bytes);
                queue = shared.queue.lock().expect("unpoisoned");
                continue;
            }
            Some(f) => f.due.0.0 - now,
            None => Duration::from_millis(100),
        };
        queue = shared.more.wait_timeout(queue, wait).expect("unpoisoned").0;
    }
}

fn mac(frame: &[u8], at: usize) -> Option<[u8; 6]> {
    frame.get(at..at + 6)?.try_into().ok()
}

/// Creates a TAP device as `eth0` of namespace `i` and returns the device file.
#[expect(
    unsafe_code,
    reason = "the ioctl that names a TAP device has no safe wrapper"
)]
fn tap(net: &TestNetwork, i: usize) -> File {
    const TUNSETIFF: libc::c_ulong = 0x4004_54ca;
    const IFF_TAP: i16 = 0x0002;
    const IFF_NO_PI: i16 = 0x1000;
    let name = format!("t{}", net.name(i));
    let file = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")
        .expect("this machine has /dev/net/tun");
    let mut request = [0u8; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[16..18].copy_from_slice(&(IFF_TAP | IFF_NO_PI).to_ne_bytes());
    // SAFETY: the kernel reads and writes a `struct ifreq`, which is 40 bytes.
    let done = unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF, request.as_mut_ptr()) };
    assert_eq!(
        done,
        0,
        "TUNSETIFF {name}: {}",
        std::io::Error::last_os_error()
    );
    let ns = net.name(i);
    run(Command::new("ip").args(["link", "set", &name, "netns", &ns, "name", "eth0"]));
    net.address(i);
    file
}

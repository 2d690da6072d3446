//! Carries the UDP packets between processes, with delay, loss and a limited rate.
//!
//! A packet waits in memory until it is due. A raw socket then puts it on the loopback device, so the
//! receiver's socket gets it like any other. TCP between two machines is refused, as by a firewall.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use fastrand::Rng;
use libc::{msghdr, sockaddr, sockaddr_in, socklen_t};

use crate::original::{call_original, fail};
use crate::turns::{own_id, with_world};
use crate::world::{Nanoseconds, SECOND};

/// A link drops the packets that would wait longer for it.
const QUEUE_TIME_MAX: Nanoseconds = SECOND / 2;
const ADDRESS_BYTES: socklen_t = size_of::<sockaddr_in>() as socklen_t;

/// One direction of the way between two machines.
#[derive(Clone, Copy, Debug)]
pub struct LinkQuality {
    /// The time that a packet travels.
    pub delay: Duration,
    /// The rate.
    pub bytes_per_second: u64,
    /// The share of the packets that are lost, from 0 to 1.
    pub loss: f64,
}

#[derive(Debug)]
struct VirtualLink {
    quality: LinkQuality,
    busy_until: Nanoseconds,
}

#[derive(Debug)]
pub(crate) struct VirtualNetwork {
    raw_socket: c_int,
    links: BTreeMap<[Ipv4Addr; 2], VirtualLink>,
    /// The IP packets with their receivers, by arrival and then by number.
    in_flight: BTreeMap<(Nanoseconds, u64), (Ipv4Addr, Vec<u8>)>,
    pub(crate) packet_count: u64,
    last_port: u16,
}

/// Sets the way from one machine to another. Without a call, no packet gets through.
pub fn set_link(from: Ipv4Addr, to: Ipv4Addr, quality: LinkQuality) {
    let link = VirtualLink {
        quality,
        busy_until: 0,
    };
    with_world(|world| world.network.links.insert([from, to], link));
}

/// Builds an IPv4 packet. The kernel fills in the length and the checksum, and UDP needs no checksum.
fn encode_packet(from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Vec<u8> {
    const IP_HEADER_START: [u8; 12] =
        [0x45, 0, 0, 0, 0, 0, 0, 0, 64, libc::IPPROTO_UDP as u8, 0, 0];
    let udp_len = payload.len() as u16 + 8;
    let udp_header = [from.port(), to.port(), udp_len, 0].map(u16::to_be_bytes);
    [
        &IP_HEADER_START[..],
        &from.ip().octets(),
        &to.ip().octets(),
        udp_header.as_flattened(),
        payload,
    ]
    .concat()
}

/// Switches on the loopback device, which is down in a new network namespace.
fn raise_loopback(socket: c_int) {
    // SAFETY: all zeros are a valid request, and the request outlives the call.
    let result = unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        request.ifr_name[..2].copy_from_slice(&b"lo".map(|byte| byte as libc::c_char));
        request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
        libc::ioctl(socket, libc::SIOCSIFFLAGS, &raw const request)
    };
    assert_eq!(result, 0, "the loopback device stays down");
}

impl VirtualNetwork {
    pub(crate) fn open() -> Self {
        // SAFETY: the call takes no pointer.
        let raw_socket = unsafe {
            libc::socket(
                libc::AF_INET,
                libc::SOCK_RAW | libc::SOCK_CLOEXEC,
                libc::IPPROTO_RAW,
            )
        };
        assert!(
            raw_socket >= 0,
            "the simulation needs a network namespace of its own"
        );
        raise_loopback(raw_socket);
        Self {
            raw_socket,
            links: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            packet_count: 0,
            last_port: 10_000,
        }
    }

    fn send(&mut self, ends: [SocketAddrV4; 2], payload: &[u8], now: Nanoseconds, rng: &mut Rng) {
        let [from, to] = ends;
        self.packet_count += 1;
        let Some(link) = self.links.get_mut(&[*from.ip(), *to.ip()]) else {
            return;
        };
        if rng.f64() < link.quality.loss || link.busy_until > now + QUEUE_TIME_MAX {
            return;
        }
        link.busy_until = link.busy_until.max(now)
            + payload.len() as u64 * SECOND / link.quality.bytes_per_second;
        let arrival = link.busy_until + link.quality.delay.as_nanos() as u64;
        let packet = encode_packet(from, to, payload);
        self.in_flight
            .insert((arrival, self.packet_count), (*to.ip(), packet));
    }

    fn take_port(&mut self) -> u16 {
        self.last_port += 1;
        self.last_port
    }

    pub(crate) fn next_arrival(&self) -> Option<Nanoseconds> {
        self.in_flight.keys().next().map(|(arrival, _)| *arrival)
    }

    /// Delivers the packets that are due. Returns whether there were any.
    pub(crate) fn deliver_due(&mut self, now: Nanoseconds) -> bool {
        let is_any_due = self.next_arrival().is_some_and(|arrival| arrival <= now);
        while let Some(entry) = self.in_flight.first_entry()
            && entry.key().0 <= now
        {
            let (receiver, packet) = entry.remove();
            let address = sockaddr_in {
                sin_family: libc::AF_INET as u16,
                sin_port: 0,
                sin_addr: libc::in_addr {
                    s_addr: receiver.to_bits().to_be(),
                },
                sin_zero: [0; 8],
            };
            // SAFETY: the pointers and the lengths describe the packet and the address.
            unsafe {
                libc::sendto(
                    self.raw_socket,
                    packet.as_ptr().cast(),
                    packet.len(),
                    0,
                    (&raw const address).cast(),
                    ADDRESS_BYTES,
                );
            }
        }
        is_any_due
    }
}

/// # Safety
/// `address` must be null or valid.
unsafe fn read_address(address: *const sockaddr) -> Option<SocketAddrV4> {
    // SAFETY: the family tells the type of the address.
    unsafe {
        address
            .as_ref()
            .filter(|address| c_int::from(address.sa_family) == libc::AF_INET)?;
        let address = address.cast::<sockaddr_in>().read_unaligned();
        let ip = Ipv4Addr::from_bits(u32::from_be(address.sin_addr.s_addr));
        Some(SocketAddrV4::new(ip, u16::from_be(address.sin_port)))
    }
}

fn read_local_address(fd: c_int) -> Option<SocketAddrV4> {
    // SAFETY: all zeros are a valid address, and the length is that of the buffer.
    unsafe {
        let mut address: sockaddr = std::mem::zeroed();
        let mut len = ADDRESS_BYTES;
        libc::getsockname(fd, &raw mut address, &raw mut len);
        read_address(&raw const address)
    }
}

/// Returns the payload of a message, and the length of the packets into which the kernel is to cut it.
///
/// # Safety
/// The pointers of the message must be valid.
unsafe fn read_payload(message: &msghdr) -> (Vec<u8>, usize) {
    let mut payload = Vec::new();
    let mut segment_bytes = usize::MAX;
    // SAFETY: see above.
    unsafe {
        for part in std::slice::from_raw_parts(message.msg_iov, message.msg_iovlen) {
            payload.extend_from_slice(std::slice::from_raw_parts(
                part.iov_base.cast(),
                part.iov_len,
            ));
        }
        let mut next = libc::CMSG_FIRSTHDR(message);
        while let Some(header) = next.as_ref() {
            if (header.cmsg_level, header.cmsg_type) == (libc::SOL_UDP, libc::UDP_SEGMENT) {
                segment_bytes = libc::CMSG_DATA(next).cast::<u16>().read_unaligned().into();
            }
            next = libc::CMSG_NXTHDR(message, next);
        }
    }
    (payload, segment_bytes)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sendmsg(fd: c_int, message: *const msghdr, flags: c_int) -> isize {
    // SAFETY: the caller vouches for the message.
    unsafe {
        let receiver = own_id().and_then(|_| read_address((*message).msg_name.cast()));
        let Some((to, from)) = receiver.and_then(|to| Some((to, read_local_address(fd)?))) else {
            return call_original!(c"sendmsg": fn(c_int, *const msghdr, c_int) -> isize, fd, message, flags);
        };
        let (payload, segment_bytes) = read_payload(&*message);
        with_world(|world| {
            for segment in payload.chunks(segment_bytes) {
                world
                    .network
                    .send([from, to], segment, world.now, &mut world.rng);
            }
        });
        payload.len() as isize
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn connect(fd: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
    let own = own_id().and_then(|id| with_world(|world| world.process_of(id).setup.address));
    // SAFETY: the caller vouches for the address.
    unsafe {
        if own
            .zip(read_address(address))
            .is_some_and(|(own, to)| own != *to.ip())
        {
            return fail(libc::ECONNREFUSED);
        }
        call_original!(c"connect": fn(c_int, *const sockaddr, socklen_t) -> c_int, fd, address, len)
    }
}

/// Counts the free ports up, because the kernel would draw them at random.
#[unsafe(no_mangle)]
unsafe extern "C" fn bind(fd: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
    // SAFETY: the caller vouches for the address, whose family tells its type.
    unsafe {
        let mut chosen: sockaddr_in;
        let mut address = address;
        if own_id().is_some() && read_address(address).is_some_and(|wanted| wanted.port() == 0) {
            chosen = address.cast::<sockaddr_in>().read_unaligned();
            chosen.sin_port = with_world(|world| world.network.take_port()).to_be();
            address = (&raw const chosen).cast();
        }
        call_original!(c"bind": fn(c_int, *const sockaddr, socklen_t) -> c_int, fd, address, len)
    }
}

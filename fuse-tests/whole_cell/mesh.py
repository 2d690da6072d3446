"""Joins every pair of network namespaces with one of the benchmark's links, and measures the traffic.

Usage: PYTHONPATH=benches mesh.py LINK SEED CALM-BYTES NAMESPACE=ADDRESS...

A link with outages stays up until all pairs together have carried CALM-BYTES. The script answers each
line on standard input with a `Traffic` in JSON, and exits at the end of the input. It must run in a
network namespace of its own, where the names of its new devices are free.
"""

import fcntl
import itertools
import json
import os
import random
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from dataclasses import asdict, dataclass

from wan import link, relay

PROFILES = {profile.name: profile for profile in (link.LOSSY, link.FLAPPING)}
# The offset of the protocol number in an IPv4 header.
PROTOCOL_OFFSET = 9


@dataclass
class Traffic:
    """The totals of all pairs and both directions. `LinkTraffic` in link.rs describes the fields."""

    udp_bytes: int = 0
    tcp_bytes: int = 0
    lost_bytes: int = 0
    outage_drops: int = 0
    shortest_delay_ms: int | None = None


class MeasuredQueue(relay.PacketQueue):
    """One direction between two namespaces, which records what the relay's queue does to packets."""

    def __init__(self, source: int, target: int, control: relay.RelayControl, traffic: Traffic) -> None:
        super().__init__(source, target, control)
        self.traffic = traffic
        # Each queued packet with the time at which it was read.
        self.accepted: deque[tuple[float, bytes]] = deque()

    def accept_packets(self, now: float) -> None:
        """Reads from the source, which must have a packet."""
        carried_before = self.control.bytes_carried
        super().accept_packets(now)
        queued = [packet for _, packet in itertools.islice(self.packets, len(self.accepted), None)]
        self.accepted.extend((now, packet) for packet in queued)
        self.traffic.lost_bytes += self.control.bytes_carried - carried_before - sum(map(len, queued))
        if self.control.is_down(now) and not queued:
            self.traffic.outage_drops += 1

    def deliver_packets(self, now: float) -> None:
        super().deliver_packets(now)
        traffic = self.traffic
        while len(self.accepted) > len(self.packets):
            read_at, packet = self.accepted.popleft()
            if self.control.is_down(now):
                traffic.outage_drops += 1
                continue
            delay_ms = int((now - read_at) * 1000)
            if traffic.shortest_delay_ms is None or delay_ms < traffic.shortest_delay_ms:
                traffic.shortest_delay_ms = delay_ms
            if packet[PROTOCOL_OFFSET] == socket.IPPROTO_UDP:
                traffic.udp_bytes += len(packet)
            elif packet[PROTOCOL_OFFSET] == socket.IPPROTO_TCP:
                traffic.tcp_bytes += len(packet)


def run_ip(commands: list[str], *options: str) -> None:
    subprocess.run(["ip", *options, "-batch", "-"], input="\n".join(commands), text=True, check=True)


def create_devices(namespace: str, address: str, peers: list[str]) -> dict[str, int]:
    """Gives a namespace a TUN device as its route to each peer. Returns the descriptors by peer."""
    descriptors, moves, settings = {}, [], []
    for index, peer in enumerate(peers):
        device = f"{link.DEVICE}{index}"
        descriptors[peer] = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        request = struct.pack("16sH22x", device.encode(), link.IFF_TUN | link.IFF_NO_PI)
        fcntl.ioctl(descriptors[peer], link.TUNSETIFF, request)
        moves.append(f"link set {device} netns {namespace}")
        settings += [
            # Without an IPv6 address, the kernel sends no packets of its own.
            f"link set {device} addrgenmode none",
            f"link set {device} mtu {relay.MTU} txqueuelen 5000 up",
            f"address add {address} dev {device}",
            f"route add {peer} dev {device}",
        ]
    run_ip(moves)
    run_ip(settings, "-netns", namespace)
    return descriptors


def main() -> None:
    profile, calm_bytes = PROFILES[sys.argv[1]], int(sys.argv[3])
    random.seed(int(sys.argv[2]))
    addresses = dict(argument.split("=") for argument in sys.argv[4:])
    devices = {
        address: create_devices(namespace, address, [peer for peer in addresses.values() if peer != address])
        for namespace, address in addresses.items()
    }
    control = relay.RelayControl(profile.round_trip_ms / 1000, profile.megabits * 10**6 / 8, profile.loss)
    traffic = Traffic()
    queues = {
        devices[sender][receiver]: MeasuredQueue(devices[sender][receiver], devices[receiver][sender], control, traffic)
        for sender, receiver in itertools.permutations(devices, 2)
    }
    while True:
        arrivals = [queue.packets[0][0] for queue in queues.values() if queue.packets]
        timeout = max(min(arrivals) - time.monotonic(), 0) if arrivals else None
        readable, _, _ = select.select([sys.stdin.fileno(), *queues], [], [], timeout)
        now = time.monotonic()
        if profile.period and not control.period and control.bytes_carried > calm_bytes:
            # Half a tick more keeps rounding from placing `now` before the outage.
            control.first_up, control.period = now - profile.period - relay.TICK_SECONDS / 2, profile.period
        for source, queue in queues.items():
            if source in readable:
                queue.accept_packets(now)
            if queue.packets:
                queue.deliver_packets(now)
        if sys.stdin.fileno() in readable:
            if not sys.stdin.readline():
                return
            print(json.dumps(asdict(traffic)), flush=True)
        time.sleep(relay.TICK_SECONDS)


if __name__ == "__main__":
    main()

"""Joins two hosts with an emulated link."""

import fcntl
import os
import struct
import sys
import time
from dataclasses import dataclass

from . import relay
from .sandbox import Host, run

# From <linux/if_tun.h>.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
DEVICE = "wan"
ACCEPT_ONLY_REPLIES = f"""
add table inet firewall
add chain inet firewall input {{ type filter hook input priority 0; }}
add rule inet firewall input iifname "{DEVICE}" ct state new drop
"""


@dataclass(frozen=True)
class LinkProfile:
    """The behavior of a link. The rate and the loss apply to each direction."""

    name: str
    round_trip_ms: int
    megabits: int
    loss: float = 0
    # Seconds for which the link is up and down in turn. 0 keeps the link up.
    period: int = 0
    # Most distributions use Cubic. The benchmark sets the algorithm so that the machine's default has no effect.
    tcp_congestion_control: str = "cubic"


STEADY = LinkProfile("a", 100, 20)
LOSSY = LinkProfile("b", 600, 5, loss=0.02)
LOSSY_WITH_BBR = LinkProfile("b, BBR", 600, 5, loss=0.02, tcp_congestion_control="bbr")
FLAPPING = LinkProfile("c", 100, 20, period=10)
LONG_AND_FAST = LinkProfile("e", 400, 160)


def create_device(host: Host) -> int:
    """Gives the host a TUN device, and returns the descriptor that carries the device's packets."""
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    run("ip", "link", "set", DEVICE, "netns", host.pid)
    # Without an IPv6 address, the kernel sends no packets of its own.
    host.run("ip", "link", "set", DEVICE, "addrgenmode", "none")
    host.run("ip", "link", "set", DEVICE, "mtu", relay.MTU, "txqueuelen", 5000, "up")
    host.run("ip", "address", "add", host.address, "dev", DEVICE)
    # TCP must not apply what it learned during the preparation to another profile.
    host.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/tcp_no_metrics_save")
    return descriptor


class Link:
    """The only route between a server and a client. The client's firewall accepts only replies."""

    def __init__(self, server: Host, client: Host) -> None:
        self.hosts = server, client
        control_file = server.sandbox.top / "relay-control"
        self.control = relay.map_control(control_file)
        devices = [create_device(host) for host in self.hosts]
        self.set_profile(STEADY)
        client.run("nft", ACCEPT_ONLY_REPLIES)
        # The priority keeps the link's timing on a busy machine.
        command = ["nice", "-n", "-10", sys.executable, "-I", relay.__file__, control_file, *devices]
        self.relay = server.sandbox.spawn("relay", *command, pass_fds=devices)
        for descriptor in devices:
            os.close(descriptor)

    def set_profile(self, profile: LinkProfile) -> None:
        """Changes the link at once. A link with outages begins a full period of being up."""
        for host in self.hosts:
            host.run("ip", "route", "replace", "default", "dev", DEVICE, "congctl", profile.tcp_congestion_control)
        self.control.round_trip = profile.round_trip_ms / 1000
        self.control.bytes_per_second = profile.megabits * 10**6 / 8
        self.control.loss = profile.loss
        self.control.first_up = time.monotonic()
        self.control.period = profile.period

    def count_bytes(self) -> int:
        """Returns the IP bytes so far, in both directions and with lost packets."""
        return int(self.control.bytes_carried)

    def wait_until_quiet(self) -> None:
        """Waits for 2 s with no more traffic than idle tools cause, but for at most 30 s."""
        for _ in range(15):
            before = self.count_bytes()
            time.sleep(2)
            if self.count_bytes() - before < 3000:
                return

"""Carries IP packets between two TUN devices like a slow link, because not every kernel has netem.

Usage: relay.py CONTROL-FILE FD FD

The relay is a process of its own, so that the benchmark's work cannot delay packets. The control
file holds a `RelayControl`, which the benchmark reads and changes while the relay runs.
"""

import ctypes
import mmap
import os
import random
import select
import sys
import time
from collections import deque
from pathlib import Path

MTU = 1500
# Handling packets in batches saves processor time, and delays a packet by up to two ticks on an idle machine.
TICK_SECONDS = 0.001


class RelayControl(ctypes.Structure):
    """The link's settings and its counter, in shared memory. Times are seconds of `time.monotonic`."""

    _fields_ = (
        ("round_trip", ctypes.c_double),
        ("bytes_per_second", ctypes.c_double),
        ("loss", ctypes.c_double),
        # The link is up for one period from `first_up`, then down for one, and so on. 0 keeps the link up.
        ("period", ctypes.c_double),
        ("first_up", ctypes.c_double),
        # Both directions together. Only the relay writes this field.
        ("bytes_carried", ctypes.c_uint64),
    )

    def is_down(self, now: float) -> bool:
        return bool(self.period and (now - self.first_up) // self.period % 2)


def map_control(path: Path) -> RelayControl:
    """Maps the control file, and creates the file if necessary."""
    with open(path, "a+b") as file:
        file.truncate(ctypes.sizeof(RelayControl))
        return RelayControl.from_buffer(mmap.mmap(file.fileno(), 0))


class PacketQueue:
    """One direction of the link: a drop-tail queue that holds one round trip, then the delay."""

    def __init__(self, source: int, target: int, control: RelayControl) -> None:
        self.source, self.target, self.control = source, target, control
        self.busy_until = 0.0
        # Each packet with its time of arrival.
        self.packets: deque[tuple[float, bytes]] = deque()

    def accept_packets(self, now: float) -> None:
        control, is_down = self.control, self.control.is_down(now)
        while True:
            try:
                packet = os.read(self.source, MTU)
            except BlockingIOError:
                return
            if is_down or self.busy_until - now > control.round_trip:
                continue
            # A packet that is lost on the way has used the link, unlike one that was dropped above.
            self.busy_until = max(self.busy_until, now) + len(packet) / control.bytes_per_second
            control.bytes_carried += len(packet)
            if random.random() >= control.loss:
                self.packets.append((self.busy_until + control.round_trip / 2, packet))

    def deliver_packets(self, now: float) -> None:
        is_down = self.control.is_down(now)
        while self.packets and self.packets[0][0] <= now:
            _, packet = self.packets.popleft()
            if not is_down:
                os.write(self.target, packet)


def main() -> None:
    control, first, second = map_control(Path(sys.argv[1])), int(sys.argv[2]), int(sys.argv[3])
    queues = PacketQueue(first, second, control), PacketQueue(second, first, control)
    while True:
        now = time.monotonic()
        for queue in queues:
            queue.accept_packets(now)
            queue.deliver_packets(now)
        time.sleep(TICK_SECONDS)
        arrivals = [queue.packets[0][0] for queue in queues if queue.packets]
        select.select([first, second], [], [], max(min(arrivals) - time.monotonic(), 0) if arrivals else None)


if __name__ == "__main__":
    main()

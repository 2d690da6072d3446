"""The steps that measurements share: write on the server, wait for the client, and count time and bytes."""

import hashlib
import os
import time
from dataclasses import dataclass

from .inputs import Files
from .link import Link, LinkProfile
from .sandbox import Host, MeasurementError, Sandbox, wait_for
from .tools import TOOLS

# Larger files can appear in a cellfs folder before their content.
SMALL_FILE_MAX = 4 << 20
# The figures of a measurement, by unit.
Figures = dict[str, float]


@dataclass(frozen=True)
class TrialSettings:
    """What the command line sets for all measurements."""

    programs: dict[str, str]
    sources: Files
    limit_seconds: float
    scale: float


class Trial:
    """One tool on a server and a client. The link has profile a until `start_clock`."""

    def __init__(self, sandbox: Sandbox, tool: str, profile: LinkProfile, settings: TrialSettings) -> None:
        self.profile, self.settings, self.sources = profile, settings, settings.sources
        self.server, self.client = Host(sandbox, "server", "10.77.1.1"), Host(sandbox, "client", "10.77.2.1")
        self.link = Link(self.server, self.client)
        self.tool = TOOLS[tool](settings.programs[tool], self.server, self.client)
        self.tool.start_server()
        # The size and SHA-256 of each file that the client has yet to show.
        self.pending: dict[str, tuple[int, bytes]] = {}
        self.start_time, self.start_bytes = time.monotonic(), 0
        self.next_status_time = 0.0

    def write(self, name: str, content: bytes, append_from: int = 0) -> None:
        """Gives a file of the server this content. With `append_from`, the file has that many bytes already."""
        path = self.server.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(path, "ab" if append_from else "wb") as file:
            file.write(content[append_from:])
        self.pending[name] = len(content), hashlib.sha256(content).digest()

    def write_all(self, files: Files) -> None:
        for name, content in files.items():
            self.write(name, content)

    def has_arrived(self, name: str) -> bool:
        """Tells whether the client has the content of a pending file."""
        path, (size, digest) = self.client.folder / name, self.pending[name]
        try:
            if os.stat(path).st_size != size:
                return False
            # A read would block and change the order of the download. Asking costs processor time, hence the pause.
            if size > SMALL_FILE_MAX:
                if time.monotonic() < self.next_status_time:
                    return False
                if self.tool.is_downloading():
                    self.next_status_time = time.monotonic() + 0.25
                    return False
            return hashlib.sha256(path.read_bytes()).digest() == digest
        except FileNotFoundError:
            return False

    def is_complete(self) -> bool:
        """Tells whether the client has every file that was written."""
        self.poll()
        while self.pending and self.has_arrived(next(reversed(self.pending))):
            self.pending.popitem()
        return not self.pending

    def poll(self) -> None:
        if self.link.relay.poll() is not None:
            raise MeasurementError("the relay exited")
        self.tool.poll()

    def sleep(self, seconds: float) -> None:
        """Lets time pass while the tool keeps working."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.poll()
            time.sleep(0.02)

    def connect(self) -> None:
        """Starts the client, and waits until the client has all files and both sides are idle."""
        self.write("ready", b"ready\n")
        self.tool.scan()
        self.tool.start_client()
        wait_for(self.is_complete, "the files of the preparation", self.settings.limit_seconds)
        wait_for(self.tool.is_idle, "the end of the preparation", self.settings.limit_seconds, pause=1)
        self.link.wait_until_quiet()

    def start_clock(self) -> None:
        self.link.set_profile(self.profile)
        self.start_time, self.start_bytes = time.monotonic(), self.link.count_bytes()

    def count_seconds(self) -> float:
        return time.monotonic() - self.start_time

    def count_bytes(self) -> int:
        return self.link.count_bytes() - self.start_bytes

    def finish(self) -> Figures:
        """Returns the time until the client has all files, and the bytes until the link is quiet."""
        wait_for(self.is_complete, "the files to arrive", self.settings.limit_seconds, pause=0.02)
        seconds = self.count_seconds()
        self.link.wait_until_quiet()
        return {"seconds": seconds, "bytes": self.count_bytes()}

    def time_change(self) -> Figures:
        """Finishes the measurement of a change that a running client receives."""
        self.tool.announce_change()
        return self.finish()

    def time_client_start(self) -> Figures:
        """Measures the client's start and its transfer, without the time that the server needs to hash files."""
        self.tool.scan()
        self.start_clock()
        self.tool.start_client()
        return self.finish()

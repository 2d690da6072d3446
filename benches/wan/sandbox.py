"""Owns the processes, mounts and network namespaces of one measurement, and removes them afterwards."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self


class MeasurementError(Exception):
    """A measurement cannot go on. The other measurements still run."""


def enter_private_namespaces() -> None:
    """Runs the script again without a network, and with mounts that vanish even if the script is killed."""
    if not os.environ.get("CELLFS_BENCH_NAMESPACE"):
        command = ["unshare", "--net", "--mount", sys.executable, "-u", "-B", *sys.argv]
        os.execvpe(command[0], command, {**os.environ, "CELLFS_BENCH_NAMESPACE": "1"})
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))


def wait_for(condition: Callable[[], object], what: str, seconds: float = 600, pause: float = 0.05) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise MeasurementError(f"timed out waiting for {what}")
        time.sleep(pause)


def run(*words: object) -> str:
    """Runs a command to its end, and returns its output."""
    done = subprocess.run(list(map(str, words)), stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        raise MeasurementError(f"`{' '.join(map(str, words))}` failed: {done.stderr.strip()}")
    return done.stdout.strip()


def kill(process: subprocess.Popen[bytes]) -> None:
    """Sends SIGKILL to a process of `Sandbox.spawn` and to its children."""
    if process.poll() is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Sandbox:
    """A scratch directory and the processes that work in it. Only the logs outlast the sandbox."""

    def __init__(self, logs: Path) -> None:
        logs.mkdir(parents=True, exist_ok=True)
        self.logs = logs
        self.top = Path(tempfile.mkdtemp(prefix="bench-wan-"))
        self.processes: list[subprocess.Popen[bytes]] = []
        self.hosts: list[Host] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in reversed(self.processes):
            kill(process)
        for host in self.hosts:
            host.unmount()
        shutil.rmtree(self.top)

    def spawn(self, log_name: str, *words: object, pass_fds: Sequence[int] = ()) -> subprocess.Popen[bytes]:
        """Starts a process, which the kernel kills at the latest when the calling thread ends."""
        command = ["setpriv", "--pdeathsig", "KILL", *map(str, words)]
        with open(self.logs / f"{log_name}.log", "ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=pass_fds, start_new_session=True)
        self.processes.append(process)
        return process


class Host:
    """A network namespace with a folder to replicate and a directory for the tool's state."""

    def __init__(self, sandbox: Sandbox, name: str, address: str) -> None:
        self.sandbox, self.name, self.address = sandbox, name, address
        self.home = sandbox.top / name
        self.folder, self.state = self.home / "folder", self.home / "state"
        self.folder.mkdir(parents=True)
        sandbox.hosts.append(self)
        # This process keeps the namespace alive.
        self.pid = sandbox.spawn(name, "unshare", "--net", "sleep", "infinity").pid
        wait_for(lambda: os.readlink(f"/proc/{self.pid}/ns/net") != os.readlink("/proc/self/ns/net"), "a network namespace", 30)
        self.prefix = ["nsenter", "--target", str(self.pid), "--net", "env", f"HOME={self.home}"]
        self.run("ip", "link", "set", "lo", "up")

    def run(self, *words: object) -> str:
        return run(*self.prefix, *words)

    def spawn(self, *words: object) -> subprocess.Popen[bytes]:
        return self.sandbox.spawn(self.name, *self.prefix, *words)

    def unmount(self) -> None:
        """Unmounts the folder if the folder is a mount point."""
        subprocess.run(["fusermount3", "-uz", self.folder], stderr=subprocess.DEVNULL, check=False)

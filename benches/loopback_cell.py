"""Runs a cell of real nodes for the benchmarks and for `soak-copies.py`."""

import hashlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Self

MB = 10**6
LARGE_AT_ANY_SIZE = "*.bin large=1K\n"


def enter_network_namespace() -> None:
    """Runs the script again in a network namespace of its own, so that no traffic can leave it."""
    if not os.environ.get("CELLFS_BENCH_NAMESPACE"):
        command = ["unshare", "--net", sys.executable, "-u", "-B", *sys.argv]
        os.execvpe(command[0], command, {**os.environ, "CELLFS_BENCH_NAMESPACE": "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))


def wait_for(condition: Callable[[], object], what: str, seconds: float = 3600, pause: float = 0.5) -> float:
    """Returns the seconds until `condition` holds."""
    start = time.monotonic()
    while not condition():
        if time.monotonic() - start > seconds:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(pause)
    return time.monotonic() - start


class Node:
    """A node in the foreground, with its own state directory and folder."""

    def __init__(self, cell: "Cell", name: str, flags: Iterable[str], address: str) -> None:
        self.program, self.name = cell.program, name
        self.state, self.folder = cell.top / f"{name}.state", cell.top / name
        self.folder.mkdir(exist_ok=True)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.flags = ["--listen", f"{address}:{probe.getsockname()[1]}", *flags]
        self.process: subprocess.Popen[bytes] | None = None
        # A command that runs the node in place of itself, such as `env`.
        self.wrapper: list[str] = []

    def pid(self) -> int:
        assert self.process, f"{self.name} is not running"
        return self.process.pid

    def start(self, *flags: str) -> None:
        command = [*self.wrapper, self.program, "mount", str(self.folder), "-f", "--state", str(self.state), "--name", self.name]
        with open(self.folder.with_suffix(".log"), "a") as log:
            self.process = subprocess.Popen([*command, *self.flags, *flags], stdout=log, stderr=log)
        wait_for(lambda: os.path.ismount(self.folder), f"{self.name} to start", 300, 0.05)

    def stop(self) -> None:
        assert self.process, f"{self.name} is not running"
        self.process.terminate()
        self.process.wait()
        self.process = None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None
            subprocess.run(["fusermount3", "-uz", self.folder], stderr=subprocess.DEVNULL, check=False)

    def run(self, *words: object, check: bool = True) -> str:
        done = subprocess.run([self.program, *map(str, words), "--state", self.state], capture_output=True, text=True, check=False)
        if check and done.returncode:
            sys.exit(f"{self.name}: {words}: {done.stderr}")
        return done.stdout.strip()

    def ask(self, *words: object) -> Any:
        return json.loads(self.run(*words, "--json"))

    def received(self) -> int:
        return int(self.ask("status").get("transfer", {}).get("bytes_done", 0))

    def retained(self) -> set[bytes]:
        """Reads the retained manifest heads from the disk, without asking the node."""
        path = self.state / "volumes/cell/away"
        records = path.read_bytes()[8:] if path.exists() else b""
        states = {records[at + 1 : at + 21]: records[at] for at in range(0, len(records) - 24, 25)}
        return {head for head, state in states.items() if state == 2}


class Cell:
    """Nodes in a temporary or a given directory, with the SHA-256 of each file that was written."""

    def __init__(self, program: str, directory: Path | None = None) -> None:
        self.program = program
        self.nodes: list[Node] = []
        self.digests: dict[str, bytes] = {}
        self.is_temporary = directory is None
        self.top = directory or Path(tempfile.mkdtemp(prefix="bench-copies-"))
        self.top.mkdir(parents=True, exist_ok=True)
        self.everyone: list[Node] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        for node in self.everyone:
            node.kill()
            if failure:
                print(node.name, *node.folder.with_suffix(".log").read_text().splitlines()[-5:], sep="\n  ")
        if self.is_temporary:
            # A git that a killed node has started may still be writing.
            shutil.rmtree(self.top, ignore_errors=True)

    def add(self, *flags: str, address: str = "127.0.0.1", wrapper: Iterable[str] = ()) -> Node:
        node = Node(self, f"n{len(self.everyone) + 1}", flags, address)
        node.wrapper = list(wrapper)
        self.everyone.append(node)
        node.start(*(["--join", self.nodes[0].run("invite")] if self.nodes else []))
        self.nodes.append(node)
        return node

    def destroy(self, node: Node) -> None:
        node.kill()
        self.nodes.remove(node)
        shutil.rmtree(node.state)

    def create(self, count: int, copies: int, *flags: str) -> None:
        for _ in range(count):
            self.add(*flags)
        self.nodes[0].run("copies", copies)
        (self.nodes[0].folder / ".gitattributes").write_text(LARGE_AT_ANY_SIZE)
        self.nodes[0].run("sync", "--volume", "cell")

    def write(self, node: Node, name: str, size: int) -> None:
        content = os.urandom(size)
        (node.folder / name).write_bytes(content)
        self.digests[name] = hashlib.sha256(content).digest()

    def fill(self, files: int, total: int) -> None:
        for number in range(files):
            self.write(self.nodes[number * len(self.nodes) // files], f"{number}.bin", total // files)
        self.settle()

    def check(self, node: Node, name: str) -> None:
        if hashlib.sha256((node.folder / name).read_bytes()).digest() != self.digests[name]:
            raise ValueError(f"{name} has the wrong content on {node.name}")

    def is_settled(self, parts: Iterable[str] = ("under", "moving", "surplus")) -> bool:
        layout = self.nodes[0].ask("copies", "layout")
        connected = sum(node["connected"] for node in layout["nodes"])
        has_all = layout["content"]["files"] == len(self.digests) and connected == len(self.nodes)
        return has_all and not any(layout[part]["files"] for part in parts)

    def settle(self) -> float:
        return wait_for(self.is_settled, "the copies to settle", pause=1)

    def count_copies(self) -> tuple[int, int, int]:
        """Returns the least and the most copies of any file, and the number of files."""
        counts = Counter(head for node in self.nodes for head in node.retained())
        return min(counts.values()), max(counts.values()), len(counts)

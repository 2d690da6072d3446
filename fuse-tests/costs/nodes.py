"""A node as its clients see it, and what must hold for it after every case."""

import http.client
import os
import socket
import subprocess
import time
import urllib.parse
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

KIB, MIB = 1 << 10, 1 << 20
# Only ends a hang. The node's limit of processor time decides whether a case costs too much.
PATIENCE_S = 300
# The processor time that a node may still spend on clients that have gone.
ABANDONED_CPU_S = 3


@dataclass
class Case:
    name: str
    action: Callable
    is_quick: bool = False
    nodes: int = 1


@dataclass
class Answer:
    status: int
    body: bytes
    headers: dict

    def expect(self, status, text=""):
        assert self.status == status and text.encode() in self.body, (self.status, self.body[-400:])
        return self


def at_once(count, action):
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(action, range(count)))


def wait_until(condition):
    end = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < end, "the condition never held"
        time.sleep(0.1)


class Node:
    def __init__(self, state, folder):
        self.state = Path(state)
        self.folder = Path(folder)
        self.pid = int((self.state / "lock").read_text())
        url = urllib.parse.urlsplit(self.cli("volume", "url", "--write").strip())
        self.port = url.port
        # The token in the address covers only one volume, and not the status.
        self.token = (self.state / "tokens").read_text().split()[1]
        self.git_answer = (200, "refs/heads/main")
        self.write("readme", b"hello\n")

    def cli(self, *words):
        line = [os.environ["CELLFS"], *words, "--state", self.state]
        done = subprocess.run(line, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
        assert done.returncode == 0, (words, done.stderr)
        return done.stdout

    def commit(self, level="1"):
        self.cli("sync", "--level", level, "--timeout", f"{PATIENCE_S}s")

    def write(self, path, content):
        """Writes a file in the folder, and commits it."""
        self.write_all({path: content})

    def write_all(self, files):
        for path, content in files.items():
            (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / path).write_bytes(content)
        self.commit()

    def request(self, method, target, body=None, headers=None):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)
        try:
            connection.request(method, target, body, {"Authorization": f"Bearer {self.token}", **(headers or {})})
        except (BrokenPipeError, ConnectionResetError):
            pass  # The node has refused a long request early, and its answer is still readable.
        response = connection.getresponse()
        answer = Answer(response.status, response.read(), {k.lower(): v for k, v in response.getheaders()})
        connection.close()
        return answer

    def begin(self, method, target, body=b"", headers=None):
        """Sends a request, and returns the connection without reading from it."""
        fields = {"Host": "localhost", "Authorization": f"Bearer {self.token}", "Content-Length": len(body)}
        lines = [f"{name}: {value}\r\n" for name, value in (fields | (headers or {})).items()]
        connection = socket.socket()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * KIB)
        connection.settimeout(PATIENCE_S)
        connection.connect(("127.0.0.1", self.port))
        connection.sendall(f"{method} {target} HTTP/1.1\r\n{''.join(lines)}\r\n".encode() + body)
        return connection

    def count_cpu(self):
        """Returns the processor seconds of the node and of all its descendants."""
        ticks = 0
        pending = [self.pid]
        while pending:
            process = Path(f"/proc/{pending.pop()}")
            try:
                ticks += sum(map(int, (process / "stat").read_text().rsplit(") ", 1)[1].split()[11:15]))
                for thread in process.glob("task/*/children"):
                    pending += thread.read_text().split()
            except (FileNotFoundError, ProcessLookupError):
                continue
        return ticks / os.sysconf("SC_CLK_TCK")

    def count_data_bytes(self):
        """Returns the size of the node's data, which is what `prlimit --data` limits."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(status.split("VmData:")[1].split()[0]) * KIB

    def is_working(self):
        before = self.count_cpu()
        time.sleep(0.5)
        return abs(self.count_cpu() - before) > 0.03

    def abandon(self, connections, grace_cpu_s=0):
        """Lets the node begin the work for some requests, and checks that the work ends with them."""
        start = self.count_cpu()
        wait_until(lambda: not self.is_working() or self.count_cpu() > start + 1)
        for connection in connections:
            connection.close()
        start = self.count_cpu()
        while self.is_working():
            assert self.count_cpu() < start + ABANDONED_CPU_S + grace_cpu_s, "the work goes on without its clients"

    def check_health(self):
        """The node must commit a write, answer commands and clients, and come to rest."""
        self.write("afterwards", b"alive\n")
        self.request("GET", "/v1/files/cell/afterwards").expect(200, "alive")
        self.request("GET", "/v1/status").expect(200)
        self.request("GET", "/cell.git/info/refs?service=git-upload-pack").expect(*self.git_answer)
        wait_until(lambda: not self.is_working())
        self.request("GET", "/v1/node").expect(200)

"""Runs nodes in namespaces of their own, and compares what they show with what is expected."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# This limit only ends a hang.
PATIENCE_S = 120
CENTURY = "36500d"


def isolate(program: str) -> None:
    """Runs this script again in an empty directory, and returns only in that second process.

    Its namespaces have no route out, and take all nodes and mounts with them when the process ends.
    """
    if "CELLFS_STORED_DIRECTORY" in os.environ:
        os.chdir(os.environ["CELLFS_STORED_DIRECTORY"])
        return

    with tempfile.TemporaryDirectory(prefix="cellfs-stored.") as directory:
        environment = {
            "PATH": os.environ["PATH"] + ":/usr/sbin:/sbin",
            "HOME": directory,
            "TMPDIR": directory,
            "CELLFS_STORED_DIRECTORY": directory,
            "CELLFS_STORED_PROGRAM": os.path.realpath(program),
            "GIT_CONFIG_NOSYSTEM": "1",
        }
        Path(directory, ".gitconfig").write_text("[user]\nname = me\nemail = me@example.org\n")
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        # The shell is the first process, and reaps the nodes that stop.
        shell = ["sh", "-ec", 'umask 022; ip link set lo up; "$@"; exit', "sh"]
        script = [sys.executable, "-B", *sys.argv]
        sys.exit(subprocess.run([*unshare, *shell, *script], env=environment, check=False).returncode)


def program() -> str:
    return os.environ["CELLFS_STORED_PROGRAM"]


def attempt(*command: str | Path, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(command, input=stdin, capture_output=True, timeout=2 * PATIENCE_S, check=False)


def run(*command: str | Path, stdin: bytes = b"") -> str:
    """Runs a command that must succeed, and returns its output."""
    done = attempt(*command, stdin=stdin)
    if done.returncode != 0:
        raise AssertionError(f"{command} ended with {done.returncode}: {done.stderr.decode()}")
    return done.stdout.decode()


def expect(claim: str, found: object, expected: object) -> None:
    if found != expected:
        raise AssertionError(f"It is not true that {claim}.\nexpected: {expected!r:.3000}\nfound:    {found!r:.3000}")


def wait_for(claim: str, observe: Callable[[], object], expected: object) -> None:
    """Waits until `observe` returns the expected value. A file that it reads may be missing until then."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            found = observe()
        except FileNotFoundError as error:
            found = error
        if found == expected or time.monotonic() > deadline:
            break
        time.sleep(0.1)
    expect(claim, found, expected)


def wait_for_file(path: str, content: bytes) -> None:
    wait_for(f"{path} has its content", Path(path).read_bytes, content)


@dataclass(frozen=True)
class HttpAnswer:
    status: int
    body: bytes
    headers: dict[str, str]


@dataclass(frozen=True)
class Node:
    """A node with the folder NAME in the working directory. Its state is in sNAME there, or is that of a named cell."""

    name: str
    port: int
    cell: str | None = None

    def select(self) -> list[str]:
        return ["--cell", self.cell] if self.cell else ["--state", f"s{self.name}"]

    def attempt(self, *words: str) -> subprocess.CompletedProcess[bytes]:
        return attempt(program(), *words, *self.select())

    def run(self, *words: str, stdin: bytes = b"") -> str:
        return run(program(), *words, *self.select(), stdin=stdin).strip()

    def ask(self, *words: str) -> Any:
        return json.loads(self.run(*words, "--json"))

    def start(self, *flags: str) -> None:
        os.makedirs(self.name, exist_ok=True)
        self.run("mount", self.name, "--listen", f"127.0.0.1:{self.port}", "--name", self.name, *flags)

    def stop(self) -> None:
        self.run("umount", "--all")

    def kill(self) -> None:
        process = self.ask("status")["pid"]
        os.kill(process, signal.SIGKILL)
        wait_for(f"node {self.name} has ended", Path(f"/proc/{process}").exists, False)
        run("umount", "--lazy", self.name)

    def sync(self, *words: str) -> None:
        self.run("sync", *words, "--timeout", f"{PATIENCE_S}s")

    def http(
        self, route: str, token: str | None = None, upload: bytes | None = None, scheme: str = "Bearer"
    ) -> HttpAnswer:
        headers = {"Authorization": f"{scheme} {token}"} if token else {}
        method = "GET" if upload is None else "PUT"
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{route}", upload, headers, method=method)
        # Unlike the default opener, this one uses no proxy and returns refusals as answers.
        opener = urllib.request.OpenerDirector()
        opener.add_handler(urllib.request.HTTPHandler())
        with opener.open(request, timeout=PATIENCE_S) as answer:
            names = {name.lower(): value for name, value in answer.headers.items()}
            return HttpAnswer(answer.status, answer.read(), names)

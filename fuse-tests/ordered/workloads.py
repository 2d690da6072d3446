"""The clients of the fault test. Each repeats one kind of work, and appends what it was told to a log.

Usage: workloads.py WORKLOAD NAME TARGET LOG RUN-FILE

A line of the log is JSON. A client ends when the run file is gone, and survives every error.
"""

import contextlib
import fcntl
import http.client
import json
import os
import random
import sqlite3
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO
from urllib.parse import urlsplit

ACCOUNTS, BALANCE = 10, 100
# Requests with an unknown outcome make the check of one register slow, so registers are replaced.
REGISTER_NS = 5 * 10**9

workload, name, target, log, run_file = sys.argv[1:]


def record(**fields: object) -> None:
    with open(log, "a") as out:
        out.write(json.dumps(fields) + "\n")


def unique() -> str:
    return f"{name}-{time.monotonic_ns()}"


def request(method: str, key: int, body: str | None, headers: dict[str, str]) -> tuple[int, str, str]:
    """Returns the status, the body and the tag. The status is 503 if nothing was sent, and 0 without an answer."""
    url = urlsplit(target)
    credentials = b64encode(f"{url.username}:{url.password}".encode()).decode()
    with contextlib.closing(http.client.HTTPConnection(url.hostname or "", url.port, timeout=20)) as connection:
        try:
            connection.connect()
        except OSError:
            return 503, "", ""
        try:
            connection.request(method, f"{url.path}/{key}?{url.query}", body, {"Authorization": f"Basic {credentials}", **headers})
            response = connection.getresponse()
            return response.status, response.read().decode(), response.getheader("ETag", "")
        except (OSError, http.client.HTTPException):
            return 0, "", ""


def registers() -> Iterator[None]:
    seen: tuple[int, str, str] = (0, "", "")
    while True:
        call, value = time.monotonic_ns(), unique()
        key, kind = call // REGISTER_NS, random.choice(["read", "read", "write", "swap", "swap"])
        expected, headers = None, {}
        if kind == "swap":
            expected, headers = (seen[1], {"If-Match": seen[2]}) if seen[0] == key else (None, {"If-None-Match": "*"})
        status, body, tag = request("GET", key, None, {}) if kind == "read" else request("PUT", key, value, headers)
        if kind == "read" and status == 200:
            value, seen = body, (key, body, tag)
        record(kind=kind, key=key, value=value, expected=expected, status=status, call=call, end=time.monotonic_ns())
        if status == 0 or status >= 500:
            time.sleep(0.5)
        yield


def counter() -> Iterator[None]:
    with open(f"{target}/counter", "r+b", buffering=0) as file:
        while True:
            fcntl.flock(file, fcntl.LOCK_EX)
            value = int(os.pread(file.fileno(), 20, 0)) + 1
            os.pwrite(file.fileno(), b"%020d" % value, 0)
            fcntl.flock(file, fcntl.LOCK_UN)
            record(value=value)
            yield


def connect() -> contextlib.closing[sqlite3.Connection]:
    return contextlib.closing(sqlite3.connect(f"file:{target}/bank.db?mode=rw", uri=True, timeout=20, isolation_level=None))


def transfer(bank: sqlite3.Connection) -> None:
    value, amount = unique(), random.randrange(50)
    bank.execute("begin immediate")
    (total,) = bank.execute("select sum(balance) from accounts").fetchone()
    if total != ACCOUNTS * BALANCE:
        record(violation=f"the sum is {total}")
    for change in (-amount, amount):
        bank.execute("update accounts set balance = balance + ? where id = ?", (change, random.randrange(ACCOUNTS)))
    bank.execute("insert into transfers values (?, ?)", (value, os.urandom(random.randrange(300))))
    bank.execute("commit")
    record(value=value)


def rollback_journal() -> Iterator[None]:
    with connect() as bank:
        while True:
            transfer(bank)
            yield


def write_ahead_log() -> Iterator[None]:
    """Other nodes get their turn only while the database is closed."""
    with connect() as bank:
        for _ in range(5):
            transfer(bank)
    yield


def commit() -> bool:
    value = unique()
    Path(target, name).write_text(value)
    for words in (["add", name], ["commit", "--quiet", "--allow-empty", "--message", value]):
        if subprocess.run(["git", "-C", target, *words], check=False).returncode:
            return False
    record(value=value)
    return True


def lock_in_turn(file: TextIO, mode: int) -> None:
    """New shared locks pass a waiting exclusive lock, so every request first queues at a gate."""
    fcntl.flock(file, fcntl.LOCK_UN)
    with open(f"{run_file}.gate", "w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        fcntl.flock(file, mode)


def git() -> Iterator[None]:
    """Only git's own lock files keep the first attempts apart. The second attempt runs alone, because it
    first removes the lock files that a git without its node has left."""
    with open(f"{run_file}.git", "w") as running:
        lock_in_turn(running, fcntl.LOCK_SH)
        if not commit():
            lock_in_turn(running, fcntl.LOCK_EX)
            for lock in ("index", "HEAD", "refs/heads/main"):
                Path(target, ".git", f"{lock}.lock").unlink(missing_ok=True)
            commit()
    time.sleep(3 * random.random())
    yield


WORKLOADS = {"registers": registers, "counter": counter, "journal": rollback_journal, "wal": write_ahead_log, "git": git}


def is_wanted() -> bool:
    return os.path.exists(run_file)


def main() -> None:
    while is_wanted():
        try:
            for _ in WORKLOADS[workload]():
                time.sleep(random.random() * (0.1 if workload == "registers" else 0.6))
                if not is_wanted():
                    return
        except (OSError, sqlite3.OperationalError) as error:
            print(repr(error), file=sys.stderr)
            time.sleep(0.3)
        except (sqlite3.DatabaseError, ValueError) as error:
            record(violation=repr(error))


if __name__ == "__main__":
    main()

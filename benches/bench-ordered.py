#!/usr/bin/env python3
"""Measures ordered directories in a cell of three nodes, beside three members of etcd."""

import argparse
import asyncio
import base64
import contextlib
import fcntl
import json
import os
import sqlite3
import statistics
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

from loopback_cell import Cell, Node, enter_network_namespace, wait_for

SECONDS = 5
ETCD_PORTS = (2379, 2479, 2579)


class HttpConnection:
    """A minimal client, so that little of the measured time is its own."""

    def __init__(self, streams: tuple[asyncio.StreamReader, asyncio.StreamWriter]) -> None:
        self.reader, self.writer = streams

    async def send(self, line: str, headers: str, body: str) -> tuple[dict[str, str], bytes]:
        self.writer.write(f"{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        status, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        fields = {name.lower(): value for name, value in (it.split(": ", 1) for it in lines)}
        answer = await self.reader.readexactly(int(fields.get("content-length", 0)))
        if not status.split()[1].startswith("2"):
            raise RuntimeError(f"{status}: {answer!r}")
        return fields, answer


# Replaces the value of a key if it has the given version, and returns the new version.
Swap = Callable[[HttpConnection, str, str], Awaitable[str]]


def swap_in_cellfs(token: str) -> Swap:
    async def swap(connection: HttpConnection, key: str, version: str) -> str:
        condition = f"If-Match: {version}" if version else "If-None-Match: *"
        headers = f"Authorization: Bearer {token}\r\n{condition}\r\n"
        fields, _ = await connection.send(f"PUT /v1/files/cell/ordered/{key}", headers, str(time.time_ns()))
        return fields["etag"]

    return swap


async def swap_in_etcd(connection: HttpConnection, key: str, version: str) -> str:
    key, value = (base64.b64encode(it.encode()).decode() for it in (key, str(time.time_ns())))
    request = {"compare": [{"key": key, "target": "MOD", "mod_revision": version or "0"}], "success": [{"request_put": {"key": key, "value": value}}]}
    answer = json.loads((await connection.send("POST /v3/kv/txn", "", json.dumps(request)))[1])
    if not answer.get("succeeded"):
        raise RuntimeError(answer)
    return str(answer["header"]["revision"])


async def measure_swaps(port: int, swap: Swap, clients: int) -> tuple[float, float]:
    """Returns the median milliseconds, and the swaps per second. Each client has a key of its own."""
    times: list[float] = []
    end = time.monotonic() + SECONDS

    async def work(key: str) -> None:
        connection, version = HttpConnection(await asyncio.open_connection("127.0.0.1", port)), ""
        while (start := time.monotonic()) < end:
            version = await swap(connection, key, version)
            times.append(time.monotonic() - start)
        connection.writer.close()

    await asyncio.gather(*(work(f"key-{clients}-{it}") for it in range(clients)))
    return statistics.median(times) * 1000, len(times) / SECONDS


@contextlib.contextmanager
def run_etcd(program: str, top: Path) -> Iterator[int]:
    """Starts three members, and yields the port of the leader."""
    peers = {port: f"http://127.0.0.1:{port + 1}" for port in ETCD_PORTS}
    cluster = ",".join(f"m{port}={url}" for port, url in peers.items())
    with contextlib.ExitStack() as stack:
        for port, peer in peers.items():
            url = f"http://127.0.0.1:{port}"
            flags = {"name": f"m{port}", "data-dir": top / f"etcd{port}", "initial-cluster": cluster, "listen-peer-urls": peer}
            flags |= {"initial-advertise-peer-urls": peer, "listen-client-urls": url, "advertise-client-urls": url}
            member = stack.enter_context(subprocess.Popen([program, *(f"--{name}={value}" for name, value in flags.items())], stderr=subprocess.DEVNULL))
            stack.callback(member.kill)
        wait_for(find_leader, "etcd", 60)
        yield find_leader()


def find_leader() -> int:
    async def is_leader(port: int) -> bool:
        connection = HttpConnection(await asyncio.open_connection("127.0.0.1", port))
        status = json.loads((await connection.send("POST /v3/maintenance/status", "", "{}"))[1])
        return bool(status.get("leader") == status["header"]["member_id"])

    try:
        return next((port for port in ETCD_PORTS if asyncio.run(is_leader(port))), 0)
    except (OSError, RuntimeError):
        return 0


def time_locks(paths: list[Path], count: int, pause: float = 0) -> float:
    """Returns the median microseconds for getting a lock, taking the paths in turn."""
    descriptors, times = [os.open(it, os.O_RDWR | os.O_CREAT) for it in paths], []
    for descriptor in descriptors * count:
        start = time.monotonic()
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        times.append(time.monotonic() - start)
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        if pause:
            time.sleep(pause)
    for descriptor in descriptors:
        os.close(descriptor)
    return statistics.median(times) * 10**6


def count_transactions(path: Path) -> float:
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.executescript("pragma journal_mode=wal; pragma synchronous=full; create table t(x)")
        end, count = time.monotonic() + SECONDS, 0
        while time.monotonic() < end:
            database.execute("insert into t values (randomblob(100))")
            count += 1
    return count / SECONDS


def report(row: str, ours: float, rival: str, theirs: float) -> None:
    print(f"{row}: {ours:.1f}; {rival} {theirs:.1f}, ratio {ours / theirs:.2f}")


def compare_swaps(cell: Cell, node: Node, etcd: str | None) -> None:
    swap = swap_in_cellfs(node.run("token", "create", "bench", "--rights", "write"))
    ours = [asyncio.run(measure_swaps(urlsplit(node.run("volume", "url")).port or 0, swap, it)) for it in (1, 32)]
    if not etcd:
        print(f"compare-and-swap: {ours[0][0]:.1f} ms, and {ours[1][1]:.0f} per s from 32 clients; etcd is not installed")
        return
    with run_etcd(etcd, cell.top) as port:
        theirs = [asyncio.run(measure_swaps(port, swap_in_etcd, it)) for it in (1, 32)]
    report("compare-and-swap, median ms", ours[0][0], "etcd", theirs[0][0])
    report("compare-and-swap, 32 clients, per s", ours[1][1], "etcd", theirs[1][1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the cellfs program")
    parser.add_argument("--etcd", help="the etcd program")
    args = parser.parse_args()
    enter_network_namespace()
    with Cell(args.program) as cell:
        first, second, _ = cell.add(), cell.add(), cell.add()
        (first.folder / "quorum").mkdir()
        (first.folder / ".gitattributes").write_text("quorum/** level=quorum\n")
        first.run("sync", "--volume", "cell")
        first.run("order", first.folder / "ordered")
        compare_swaps(cell, first, args.etcd)
        lock = first.folder / "ordered/lock"
        report("an uncontended lock, µs", time_locks([lock], 5000), "not ordered", time_locks([first.folder / "lock"], 5000))
        # A node keeps a new lease for as long as getting it took, so only the pauses show the handover alone.
        rested, hurried = (time_locks([lock, second.folder / "ordered/lock"], 100, it) / 1000 for it in (0.03, 0))
        print(f"a lock that moves the lease, ms: {rested:.1f}; right after the previous move {hurried:.1f}")
        ordered, quorum = (count_transactions(first.folder / it / "app.db") for it in ("ordered", "quorum"))
        report("SQLite in WAL mode, transactions per s", ordered, "level=quorum", quorum)


if __name__ == "__main__":
    main()

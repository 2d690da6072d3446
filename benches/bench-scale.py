#!/usr/bin/env python3
"""Measures wide directories, memory, HTTP writes and edits under load. Needs root, for a network namespace.

Each part runs for the program, and then for the program of --beside.
"""

import argparse
import base64
import os
import re
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from loopback_cell import Cell, Node, enter_network_namespace, wait_for
from node_usage import read_memory_mib, wait_for_rest

Figures = dict[str, float]
EDITS = 21
KEYS = 1000
VALUE = "x" * 1000
PUT_SECONDS = 10
# Each request of a thread names the next key.
WRK_SCRIPT = """
local count = 0
request = function()
  count = (count + 1) %% %d
  local key = string.format("%%04d", count)
  return %s
end
"""


def has_text(path: Path, text: str) -> bool:
    try:
        return path.read_text() == text
    except FileNotFoundError:
        return False


def time_edit(source: Node, target: Node, name: str) -> float:
    """Returns the milliseconds until the target shows a new content."""
    text, start = os.urandom(8).hex(), time.monotonic()
    (source.folder / name).write_text(text)
    wait_for(partial(has_text, target.folder / name, text), name, 600, 0.0002)
    return 1000 * (time.monotonic() - start)


def time_edits(source: Node, target: Node, name: str) -> float:
    times = []
    for _ in range(EDITS):
        time.sleep(0.2)
        times.append(time_edit(source, target, name))
    return statistics.median(times)


def fill(source: Node, target: Node, directory: str, count: int) -> float:
    """Returns the seconds until both nodes have so many new files."""
    top, start = source.folder / directory, time.monotonic()
    top.mkdir(parents=True)
    for number in range(count):
        descriptor = os.open(f"{top}/{number:07}", os.O_CREAT | os.O_WRONLY)
        os.write(descriptor, f"{directory} {number}\n".encode())
        os.close(descriptor)
    wait_for(partial(has_text, target.folder / directory / f"{count - 1:07}", f"{directory} {count - 1}\n"), directory, 3600, 0.01)
    return time.monotonic() - start


def measure_memory_at_rest(nodes: list[Node]) -> float:
    """Returns the MiB of the larger node."""
    wait_for_rest(nodes)
    return max(read_memory_mib(node.pid()) for node in nodes)


def measure_wide(cell: Cell) -> Figures:
    source, target, figures = cell.add(), cell.add(), {}
    for count in (10, 2000, 20_000, 200_000):
        seconds = fill(source, target, f"d{count}", count)
        if count >= 20_000:
            figures[f"create {count:,} files in one directory, s"] = seconds
        figures[f"an edit among {count:,} files, ms"] = time_edits(source, target, f"d{count}/{count // 2:07}")
    return figures | {"memory at rest with 222,000 files, MiB": measure_memory_at_rest(cell.nodes)}


def measure_million(cell: Cell) -> Figures:
    source, target = cell.add(), cell.add()
    seconds = sum(fill(source, target, f"{number // 10}/{number}", 5000) for number in range(200))
    return {"create a million files, s": seconds, "memory at rest with a million files, MiB": measure_memory_at_rest(cell.nodes)}


def measure_busy(cell: Cell) -> Figures:
    source, target = cell.add(), cell.add()
    figures = {"an edit, ms": time_edits(source, target, "small")}
    copy = ["dd", "if=/dev/urandom", f"of={source.folder}/large", "bs=128k", "count=16384", "status=none"]
    with subprocess.Popen(copy) as writer:
        times = []
        while writer.poll() is None:
            times.append(time_edit(source, target, "small"))
            time.sleep(0.05)
    return figures | {"an edit while 2 GiB are written, ms": statistics.median(times)}


def run_wrk(url: str, request: str, *flags: str) -> Figures:
    figures = {}
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
        print(WRK_SCRIPT % (KEYS, request), file=script, flush=True)
        for connections in (1, 32):
            command = ["wrk", "-t1", f"-c{connections}", f"-d{PUT_SECONDS}s", "-s", script.name, *flags, url]
            report = subprocess.run(command, capture_output=True, text=True, check=True).stdout
            if "Non-2xx" in report or "Socket errors" in report:
                raise RuntimeError(report)
            figures[f"PUT of 1 kB, {connections} at a time, per s"] = float(re.findall(r"Requests/sec:\s+([\d.]+)", report)[0])
    return figures


def measure_put(cell: Cell) -> Figures:
    node = cell.add()
    token, url = node.run("token", "create", "bench", "--rights", "write"), urlsplit(node.run("volume", "url"))
    request = f'wrk.format("PUT", "/v1/files/cell/keys/" .. key, nil, "{VALUE[16:]}" .. string.format("%016d", math.random(1e9)))'
    return run_wrk(f"http://{url.hostname}:{url.port}", request, "-H", f"Authorization: Bearer {token}")


def is_answering(url: str) -> bool:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url):
            return True
    except OSError:
        return False


def measure_etcd(program: str) -> Figures:
    """Writes the same values to one etcd, through its HTTP gateway. Four digits are a valid key in base64."""
    url, value = "http://127.0.0.1:2379", base64.b64encode(VALUE.encode()).decode()
    with tempfile.TemporaryDirectory() as data, subprocess.Popen([program, "--data-dir", data], stderr=subprocess.DEVNULL) as etcd:
        try:
            wait_for(partial(is_answering, f"{url}/health"), "etcd", 60)
            return run_wrk(url, f"""wrk.format("POST", "/v3/kv/put", nil, '{{"key":"' .. key .. '","value":"{value}"}}')""")
        finally:
            etcd.kill()


PARTS: dict[str, Callable[[Cell], Figures]] = {"wide": measure_wide, "busy": measure_busy, "put": measure_put, "million": measure_million}


def measure(part: str, program: str) -> Figures:
    with Cell(program) as cell:
        return PARTS[part](cell)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the cellfs program")
    parser.add_argument("--beside", help="another cellfs program")
    parser.add_argument("--etcd", help="the etcd program")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    args = parser.parse_args()
    enter_network_namespace()
    for part in args.parts:
        ours, rivals = measure(part, args.program), {}
        if args.beside:
            rivals["the other program"] = measure(part, args.beside)
        if args.etcd and part == "put":
            rivals["etcd"] = measure_etcd(args.etcd)
        for row, figure in ours.items():
            ratios = "".join(f"; {name} {theirs[row]:.1f}, ratio {figure / theirs[row]:.2f}" for name, theirs in rivals.items())
            print(f"{row}: {figure:.1f}{ratios}")


if __name__ == "__main__":
    main()

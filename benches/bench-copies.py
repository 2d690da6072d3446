#!/usr/bin/env python3
"""Measures and checks a cell that keeps a number of copies. Needs root, for a network namespace.

heal     Five nodes with 3 copies lose two nodes and gain two, while every file is read.
disk     Heals a lost node of three when idle and while somebody edits, and times the edits.
link     Does the same with nodes that each send 50 MB/s.
seaweed  Heals a lost node of three with SeaweedFS. Needs `weed` on the PATH.
four     Reads a file from four nodes that each send 25 MB/s.
million  Plans a new node for a million objects.
"""

import argparse
import json
import os
import random
import shutil
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from loopback_cell import MB, Cell, Node, enter_network_namespace, wait_for


class Repeat(threading.Thread):
    """Calls a function again and again, and collects its results and errors."""

    def __init__(self, work: Callable[[], Any], pause: float) -> None:
        super().__init__(daemon=True)
        self.work, self.pause = work, pause
        self.results: list[Any] = []
        self.errors: list[Exception] = []
        self.stopped = threading.Event()
        self.start()

    def run(self) -> None:
        while not self.stopped.wait(self.pause):
            try:
                self.results.append(self.work())
            except (OSError, ValueError) as error:
                self.errors.append(error)

    def finish(self) -> list[Any]:
        self.stopped.set()
        self.join()
        if self.errors:
            sys.exit(f"{len(self.errors)} failures, such as: {self.errors[0]}")
        return self.results


def heal(args: argparse.Namespace) -> None:
    total = int(args.gigabytes * 1000 * MB)
    with Cell(args.program) as cell:
        cell.create(5, 3, "--cache-size", "0")
        start = time.monotonic()
        cell.fill(args.files, total)
        print(f"{args.files} files, {total / MB:.0f} MB on 3 of 5 nodes after {time.monotonic() - start:.0f} s")
        cell.nodes[0].run("copies", "--heal-after", "5s")
        victims = random.sample(cell.nodes, 2)
        survivors, names = [node for node in cell.nodes if node not in victims], list(cell.digests)
        reader = Repeat(lambda: cell.check(random.choice(survivors), random.choice(names)), 0.2)
        for node in victims:
            cell.destroy(node)
        seconds = cell.settle()
        assert cell.count_copies() == (3, 3, args.files), cell.count_copies()
        print(f"two nodes killed: 3 copies again after {seconds:.0f} s; {len(reader.finish())} reads, none failed")

        before = sum(node.received() for node in cell.nodes)
        watcher = Repeat(lambda: cell.count_copies()[0], 1)
        # All nodes share one disk, which has no room for the new copies unless the old ones go meanwhile.
        flags = ["--cache-size", "0", "--rebalance-rate", "25M"]
        new = [cell.add(*flags), cell.add(*flags, "--weight", str(shutil.disk_usage(cell.top).total * 3 // 2))]
        seconds = cell.settle()
        moved = sum(node.received() for node in cell.nodes) - before
        assert cell.count_copies() == (3, 3, args.files), cell.count_copies()
        nodes = [node for node in cell.nodes[0].ask("copies", "layout")["nodes"] if node["connected"]]
        fair = {node["name"]: 3 * total * node["weight"] / sum(it["weight"] for it in nodes) for node in nodes}
        loads = ", ".join(f"{node['held']['bytes'] / fair[node['name']]:.3f}" for node in nodes)
        print(f"two nodes added: settled after {seconds:.0f} s; load over weight {loads}")
        print(f"moved {moved / sum(fair[node.name] for node in new):.3f} times the least; fewest copies seen: {min(watcher.finish())}")
        for number, name in enumerate(names):
            cell.check(cell.nodes[number % 5], name)
        print("every file has its content")


def time_edit(writer: Node, reader: Node) -> float:
    text, start = os.urandom(8).hex(), time.monotonic()
    (writer.folder / "note").write_text(text)
    while not (reader.folder / "note").exists() or (reader.folder / "note").read_text() != text:
        time.sleep(0.0005)
    return (time.monotonic() - start) * 1000


def copy_speed(directory: Path, total: int) -> float:
    """Returns the MB/s of a durable copy of a file that is not in the page cache."""
    source, target = directory / "source", directory / "target"
    with open(source, "wb") as file:
        file.writelines(os.urandom(MB) for _ in range(total // MB))
        file.flush()
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    start = time.monotonic()
    subprocess.run(["dd", f"if={source}", f"of={target}", "bs=1M", "conv=fsync", "status=none"], check=True)
    seconds = time.monotonic() - start
    source.unlink()
    target.unlink()
    return total / MB / seconds


def limit_senders(hosts: range, megabytes: int) -> None:
    """Limits what each of the addresses 127.0.0.HOST sends per second."""
    rules = ["qdisc add dev lo root handle 1: htb"]
    for host in hosts:
        rules.append(f"class add dev lo parent 1: classid 1:{host} htb rate {8 * megabytes}mbit burst 256k cburst 256k quantum 65536")
        rules.append(f"filter add dev lo parent 1: protocol ip u32 match ip src 127.0.0.{host} flowid 1:{host}")
    subprocess.run(["tc", "-batch", "-"], input="\n".join(rules), text=True, check=True)


def time_healing(cell: Cell, limit: float, is_busy: bool) -> None:
    """Destroys the last of three nodes, and compares the speed of the healing with `limit` MB/s."""
    first, second, victim = cell.nodes
    quiet = statistics.median(time_edit(first, second) for _ in range(50))
    lost = next(it for it in first.ask("copies", "layout")["nodes"] if it["name"] == victim.name)["held"]["bytes"]
    cell.destroy(victim)
    editor = Repeat(lambda: time_edit(first, second), 0.1) if is_busy else None
    time.sleep(15)
    start, earlier_edits = time.monotonic(), len(editor.results) if editor else 0
    first.run("node", "forget", "--yes", victim.name)
    wait_for(lambda: cell.count_copies()[0] == 2, "healing", pause=0.1)
    seconds = time.monotonic() - start
    rate = lost / MB / seconds
    print(f"healing {lost / MB:.0f} MB, {'busy' if is_busy else 'idle'}: {seconds:.1f} s, {rate:.0f} MB/s, {rate / limit:.2f} of the limit")
    if editor:
        during = sorted(editor.finish()[earlier_edits:])
        print(f"edit to visible: median {statistics.median(during):.1f} ms ({quiet:.1f} ms without healing), 99 % within {during[len(during) * 99 // 100]:.0f} ms")


def disk(args: argparse.Namespace) -> None:
    total = int(args.gigabytes * 500 * MB)
    with Cell(args.program) as cell:
        limit = copy_speed(cell.top, total // 3)
        print(f"the disk copies a file at {limit:.0f} MB/s")
        cell.create(3, 2, "--cache-size", "0")
        cell.fill(max(total // (20 * MB), 30), total)
        time_healing(cell, limit, is_busy=False)
        cell.add("--cache-size", "0")
        cell.settle()
        time_healing(cell, limit, is_busy=True)


def link(args: argparse.Namespace) -> None:
    total, rate = int(args.gigabytes * 100 * MB), 50
    with Cell(args.program) as cell:
        for host in range(2, 5):
            cell.add("--cache-size", "0", address=f"127.0.0.{host}")
        cell.nodes[0].run("copies", 2)
        cell.fill(max(total // (20 * MB), 30), total)
        limit_senders(range(2, 4), rate)
        # Each survivor sends to the other, so the one with more to send sets the time.
        first, second = (node.retained() for node in cell.nodes[:2])
        to_send = len(first - second), len(second - first)
        limit = rate * sum(to_send) / max(to_send)
        print(f"two links of {rate} MB/s allow {limit:.0f} MB/s")
        time_healing(cell, limit, is_busy=False)
        cell.add("--cache-size", "0")
        cell.settle()
        time_healing(cell, limit, is_busy=True)


def seaweed(args: argparse.Namespace) -> None:
    if not shutil.which("weed"):
        print("SeaweedFS is not installed (micromamba install -c conda-forge seaweedfs): left out")
        return
    total = int(args.gigabytes * 500 * MB)
    processes: list[subprocess.Popen[bytes]] = []
    local = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def start(*words: str) -> None:
        command = ["weed", *words, "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        processes.append(subprocess.Popen(command, cwd=top, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))

    def stored(ports: list[int]) -> int:
        return sum(path.stat().st_size for port in ports for path in Path(top, str(port)).glob("*.dat"))

    with tempfile.TemporaryDirectory(prefix="bench-copies-") as top:
        try:
            start("master", "-port=19333", f"-mdir={top}", "-defaultReplication=001", "-volumeSizeLimitMB=1024", "-peers=none")
            for port in (18081, 18082, 18083):
                os.mkdir(f"{top}/{port}")
                start("volume", f"-port={port}", f"-dir={top}/{port}", "-max=100", "-master=127.0.0.1:19333")
            time.sleep(20)
            files = max(total // (20 * MB), 30)
            for _ in range(files):
                place = json.load(local.open("http://127.0.0.1:19333/dir/assign"))
                headers = {"Content-Type": "application/octet-stream"}
                local.open(urllib.request.Request(f"http://{place['url']}/{place['fid']}", os.urandom(total // files), headers, method="PUT"))
            os.sync()
            lost = stored([18083])
            processes[-1].kill()
            time.sleep(15)
            before = stored([18081, 18082])
            Path(top, "script").write_text("lock\nvolume.fix.replication -apply\nunlock\n")
            with open(Path(top, "script")) as script:
                command = ["weed", "shell", "-master=127.0.0.1:19333"]
                processes.append(subprocess.Popen(command, stdin=script, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, cwd=top))
            # The command pauses before and after its work, so only the time of the copying counts.
            wait_for(lambda: stored([18081, 18082]) > before, "SeaweedFS to begin", 600, 0.02)
            begin = time.monotonic()
            wait_for(lambda: stored([18081, 18082]) >= 2 * (total - files), "SeaweedFS to heal", 600, 0.1)
            os.sync()
            seconds = time.monotonic() - begin
            print(f"SeaweedFS healing {lost / MB:.0f} of {total / MB:.0f} MB: {seconds:.1f} s, {lost / MB / seconds:.0f} MB/s")
        finally:
            for process in processes:
                process.kill()
                process.wait()


def four(args: argparse.Namespace) -> None:
    size = min(int(args.gigabytes * 250 * MB), 1000 * MB)
    with Cell(args.program) as cell:
        for number in range(4):
            cell.add(address=f"127.0.0.{number + 2}")
        reader = cell.add("--keep", "none")
        reader.run("copies", 4)
        cell.write(cell.nodes[0], "big.bin", size)
        cell.settle()
        limit_senders(range(2, 6), 25)
        start = time.monotonic()
        with open(reader.folder / "big.bin", "rb", buffering=0) as file:
            while file.read(MB):
                pass
        seconds = time.monotonic() - start
        cell.check(reader, "big.bin")
        rates = ", ".join(f"{it['bytes_done'] / MB / seconds:.1f}" for it in reader.ask("status")["transfer"]["from"])
        print(f"reading {size / MB:.0f} MB from four nodes: {size / MB / seconds:.0f} MB/s ({rates})")


def million(args: argparse.Namespace) -> None:
    with Cell(args.program) as cell:
        node, source = cell.add(), cell.top / "object"
        source.write_text("x")
        node.run("object", "add", source)
        node.kill()
        # The plan reads only the catalog, so the objects get entries and no content.
        template = (node.state / "objects").read_bytes()[8:77]
        with open(node.state / "objects", "ab") as catalog:
            for _ in range(10**6):
                record = template[:16] + os.urandom(32) + struct.pack("<Q", 1000) + template[56:65]
                catalog.write(record + struct.pack("<I", zlib.crc32(record)))
        node.start()

        def memory(field: str) -> float:
            lines = Path(f"/proc/{node.pid()}/status").read_text().splitlines()
            return next(int(line.split()[1]) for line in lines if line.startswith(field)) / 1000

        before = memory("VmRSS")
        node.run("copies", 3)
        start = time.monotonic()
        layout = node.ask("copies", "layout", "--dry-run", *["--add", "4T"] * 4)
        seconds = time.monotonic() - start
        assert layout["content"]["files"] > 10**6
        print(f"plan for a million objects: {seconds:.1f} s, {memory('VmHWM') - before:.0f} MB above the catalog's {before:.0f} MB")


def main() -> None:
    parts = {part.__name__: part for part in (heal, disk, link, seaweed, four, million)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the cellfs program")
    parser.add_argument("parts", nargs="*", help="the parts to run")
    parser.add_argument("--files", type=int, default=10_000, help="files in `heal` (10000)")
    parser.add_argument("--gigabytes", type=float, default=20, help="data in `heal`; `disk` and `seaweed` use half, `link` a tenth (20)")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(parts):
        parser.error(f"there is no part {min(unknown)}")
    enter_network_namespace()
    for name in args.parts or parts:
        parts[name](args)
        subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], stderr=subprocess.DEVNULL, check=False)


if __name__ == "__main__":
    main()

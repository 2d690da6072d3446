#!/usr/bin/env python3
"""Measures and checks a cell that keeps a number of copies. All traffic stays on loopback.

heal     Five nodes with 3 copies lose two nodes and gain two, while every file is read.
speed    Heals a lost node of three when idle and while somebody edits, and times the edits.
seaweed  Heals a lost node of three with SeaweedFS. Needs `weed` on the PATH.
four     Reads a file from four nodes that each send 25 MB/s. Needs root.
million  Plans a new node for a million objects.
soak     Crashes, pauses, drains and reconfigures five nodes at random. Runs only when named.
"""

import argparse
import hashlib
import json
import os
import random
import shutil
import signal
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
import zlib
from pathlib import Path

MB = 10**6
LARGE_AT_ANY_SIZE = "*.bin large=1K\n"


def wait_for(condition, what, seconds=3600, pause=0.5):
    """Returns the seconds until `condition` holds."""
    start = time.monotonic()
    while not condition():
        if time.monotonic() - start > seconds:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(pause)
    return time.monotonic() - start


class Node:
    """A node in the foreground, with its own state directory and folder."""

    def __init__(self, cell, name, flags, address):
        self.program, self.name = cell.program, name
        self.state, self.folder = cell.top / f"{name}.state", cell.top / name
        self.folder.mkdir()
        with socket.create_server((address, 0)) as probe:
            self.flags = ["--listen", f"{address}:{probe.getsockname()[1]}", *flags]
        self.process = None

    def start(self, *flags):
        command = [self.program, "mount", self.folder, "-f", "--state", self.state, "--name", self.name]
        with open(self.folder.with_suffix(".log"), "a") as log:
            self.process = subprocess.Popen([*command, *self.flags, *flags], stdout=log, stderr=log)
        wait_for(lambda: os.path.ismount(self.folder), f"{self.name} to start", 300, 0.05)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None
            subprocess.run(["fusermount3", "-uz", self.folder], stderr=subprocess.DEVNULL, check=False)

    def run(self, *words, check=True):
        done = subprocess.run([self.program, *map(str, words), "--state", self.state], capture_output=True, text=True, check=False)
        if check and done.returncode:
            sys.exit(f"{self.name}: {words}: {done.stderr}")
        return done.stdout.strip()

    def ask(self, *words):
        return json.loads(self.run(*words, "--json"))

    def received(self):
        return self.ask("status").get("transfer", {}).get("bytes_done", 0)

    def retained(self):
        """Reads the retained manifest heads from the disk, without asking the node."""
        path = self.state / "volumes/cell/away"
        records = path.read_bytes()[8:] if path.exists() else b""
        states = {records[at + 1 : at + 21]: records[at] for at in range(0, len(records) - 24, 25)}
        return {head for head, state in states.items() if state == 2}


class Cell:
    def __init__(self, program):
        self.program, self.nodes, self.digests = program, [], {}
        self.top = Path(tempfile.mkdtemp(prefix="bench-copies-"))
        self.everyone = []

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        for node in self.everyone:
            node.kill()
            if failure:
                print(node.name, *node.folder.with_suffix(".log").read_text().splitlines()[-5:], sep="\n  ")
        shutil.rmtree(self.top)

    def add(self, *flags, address="127.0.0.1"):
        node = Node(self, f"n{len(self.everyone) + 1}", flags, address)
        self.everyone.append(node)
        node.start(*(["--join", self.nodes[0].run("invite")] if self.nodes else []))
        self.nodes.append(node)
        return node

    def destroy(self, node):
        node.kill()
        self.nodes.remove(node)
        shutil.rmtree(node.state)

    def create(self, count, copies, *flags):
        for _ in range(count):
            self.add(*flags)
        self.nodes[0].run("replicas", copies)
        (self.nodes[0].folder / ".gitattributes").write_text(LARGE_AT_ANY_SIZE)
        self.nodes[0].run("sync", "--volume", "cell")

    def write(self, node, name, size):
        content = os.urandom(size)
        (node.folder / name).write_bytes(content)
        self.digests[name] = hashlib.sha256(content).digest()

    def fill(self, files, total):
        for number in range(files):
            self.write(self.nodes[number * len(self.nodes) // files], f"{number}.bin", total // files)
        self.settle()

    def check(self, node, name):
        if hashlib.sha256((node.folder / name).read_bytes()).digest() != self.digests[name]:
            raise ValueError(f"{name} has the wrong content on {node.name}")

    def is_settled(self, parts=("under", "moving", "surplus")):
        layout = self.nodes[0].ask("layout")
        connected = sum(node["connected"] for node in layout["nodes"])
        has_all = layout["content"]["files"] == len(self.digests) and connected == len(self.nodes)
        return has_all and not any(layout[part]["files"] for part in parts)

    def settle(self):
        return wait_for(self.is_settled, "the copies to settle", pause=1)

    def count_copies(self):
        """Returns the least and the most copies of any file, and the number of files."""
        counts = {}
        for node in self.nodes:
            for head in node.retained():
                counts[head] = counts.get(head, 0) + 1
        return min(counts.values()), max(counts.values()), len(counts)


class Repeat(threading.Thread):
    """Calls a function again and again, and collects its results and errors."""

    def __init__(self, work, pause):
        super().__init__(daemon=True)
        self.work, self.pause, self.results, self.errors = work, pause, [], []
        self.stopped = threading.Event()
        self.start()

    def run(self):
        while not self.stopped.wait(self.pause):
            try:
                self.results.append(self.work())
            except (OSError, ValueError) as error:
                self.errors.append(error)

    def finish(self):
        self.stopped.set()
        self.join()
        if self.errors:
            sys.exit(f"{len(self.errors)} failures, such as: {self.errors[0]}")
        return self.results


def heal(args):
    total = int(args.gigabytes * 1000 * MB)
    with Cell(args.program) as cell:
        cell.create(5, 3, "--cache-size", "0")
        start = time.monotonic()
        cell.fill(args.files, total)
        print(f"{args.files} files, {total / MB:.0f} MB on 3 of 5 nodes after {time.monotonic() - start:.0f} s")
        cell.nodes[0].run("replicas", "--heal-after", "5s")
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
        new = [cell.add(), cell.add("--weight", str(shutil.disk_usage(cell.top).total * 3 // 2))]
        seconds = cell.settle()
        moved = sum(node.received() for node in cell.nodes) - before
        assert cell.count_copies() == (3, 3, args.files), cell.count_copies()
        nodes = [node for node in cell.nodes[0].ask("layout")["nodes"] if node["connected"]]
        fair = {node["name"]: 3 * total * node["weight"] / sum(it["weight"] for it in nodes) for node in nodes}
        loads = ", ".join(f"{node['held']['bytes'] / fair[node['name']]:.3f}" for node in nodes)
        print(f"two nodes added: settled after {seconds:.0f} s; load over weight {loads}")
        print(f"moved {moved / sum(fair[node.name] for node in new):.3f} times the least; fewest copies seen: {min(watcher.finish())}")
        for number, name in enumerate(names):
            cell.check(cell.nodes[number % 5], name)
        print("every file has its content")


def time_edit(writer, reader):
    text, start = os.urandom(8).hex(), time.monotonic()
    (writer.folder / "note").write_text(text)
    while not (reader.folder / "note").exists() or (reader.folder / "note").read_text() != text:
        time.sleep(0.0005)
    return (time.monotonic() - start) * 1000


def disk_speed(directory, total):
    block, start = os.urandom(MB), time.monotonic()
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(total // MB):
            file.write(block)
        os.fsync(file.fileno())
    return total / MB / (time.monotonic() - start)


def speed(args):
    total = int(args.gigabytes * 500 * MB)
    with Cell(args.program) as cell:
        cell.create(3, 2, "--cache-size", "0")
        cell.fill(max(total // (20 * MB), 30), total)
        print(f"disk: {disk_speed(cell.top, total // 2):.0f} MB/s")
        start = time.monotonic()
        plain = cell.add("--keep", "pinned")
        plain.run("pin", plain.folder)
        wait_for(lambda: len(plain.retained()) == len(cell.digests), "the download", pause=0.1)
        print(f"an ordinary download of everything: {total / MB / (time.monotonic() - start):.0f} MB/s")
        cell.destroy(plain)
        cell.nodes[0].run("forget", plain.name)
        for is_busy in (False, True):
            cell.settle()
            first, second, victim = cell.nodes
            quiet = statistics.median(time_edit(first, second) for _ in range(50))
            lost = next(it for it in first.ask("layout")["nodes"] if it["name"] == victim.name)["held"]["bytes"]
            cell.destroy(victim)
            editor = Repeat(lambda a=first, b=second: time_edit(a, b), 0.1) if is_busy else None
            time.sleep(15)
            start = time.monotonic()
            first.run("forget", victim.name)
            wait_for(lambda: cell.count_copies()[0] == 2, "healing", pause=0.1)
            seconds = time.monotonic() - start
            print(f"healing {lost / MB:.0f} of {total / MB:.0f} MB, {'busy' if is_busy else 'idle'}: {seconds:.1f} s, {lost / MB / seconds:.0f} MB/s")
            if editor:
                during = editor.finish()[-int(seconds / 0.12) :]
                print(f"median edit to visible: {statistics.median(during):.1f} ms, {quiet:.1f} ms without healing")
            else:
                cell.add()


def seaweed(args):
    if not shutil.which("weed"):
        print("SeaweedFS is not installed (micromamba install -c conda-forge seaweedfs): left out")
        return
    total, processes = int(args.gigabytes * 500 * MB), []
    local = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def start(*words):
        command = ["weed", *words, "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
        processes.append(subprocess.Popen(command, cwd=top, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))

    def stored(ports):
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
            begin = time.monotonic()
            # The command pauses before it returns, so the time ends when the data has arrived.
            Path(top, "script").write_text("lock\nvolume.fix.replication -apply\nunlock\n")
            with open(Path(top, "script")) as script:
                command = ["weed", "shell", "-master=127.0.0.1:19333"]
                processes.append(subprocess.Popen(command, stdin=script, stdout=subprocess.DEVNULL, cwd=top))
            wait_for(lambda: stored([18081, 18082]) >= 2 * (total - files), "SeaweedFS to heal", 600, 0.1)
            os.sync()
            seconds = time.monotonic() - begin
            print(f"SeaweedFS healing {lost / MB:.0f} of {total / MB:.0f} MB: {seconds:.1f} s, {lost / MB / seconds:.0f} MB/s")
        finally:
            for process in processes:
                process.kill()
                process.wait()


def four(args):
    if not os.environ.get("CELLFS_BENCH_NAMESPACE"):
        command = ["unshare", "--net", sys.executable, __file__, args.program, "four", f"--gigabytes={args.gigabytes}"]
        subprocess.run(command, env={**os.environ, "CELLFS_BENCH_NAMESPACE": "1"}, check=True)
        return
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    size = min(int(args.gigabytes * 250 * MB), 1000 * MB)
    with Cell(args.program) as cell:
        for number in range(4):
            cell.add(address=f"127.0.0.{number + 2}")
        reader = cell.add("--keep", "none")
        reader.run("replicas", 4)
        cell.write(cell.nodes[0], "big.bin", size)
        cell.settle()
        rules = ["qdisc add dev lo root handle 1: htb"]
        for host in range(2, 6):
            rules.append(f"class add dev lo parent 1: classid 1:{host} htb rate 200mbit burst 256k cburst 256k quantum 65536")
            rules.append(f"filter add dev lo parent 1: protocol ip u32 match ip src 127.0.0.{host} flowid 1:{host}")
        subprocess.run(["tc", "-batch", "-"], input="\n".join(rules), text=True, check=True)
        start = time.monotonic()
        with open(reader.folder / "big.bin", "rb", buffering=0) as file:
            while file.read(MB):
                pass
        seconds = time.monotonic() - start
        cell.check(reader, "big.bin")
        rates = ", ".join(f"{it['bytes_done'] / MB / seconds:.1f}" for it in reader.ask("status")["transfer"]["from"])
        print(f"reading {size / MB:.0f} MB from four nodes: {size / MB / seconds:.0f} MB/s ({rates})")


def million(args):
    with Cell(args.program) as cell:
        node, source = cell.add(), cell.top / "object"
        source.write_text("x")
        node.run("add", source)
        node.kill()
        # The plan reads only the catalog, so the objects get entries and no content.
        template = (node.state / "objects").read_bytes()[8:77]
        with open(node.state / "objects", "ab") as catalog:
            for _ in range(10**6):
                record = template[:16] + os.urandom(32) + struct.pack("<Q", 1000) + template[56:65]
                catalog.write(record + struct.pack("<I", zlib.crc32(record)))
        node.start()

        def memory(field):
            lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
            return next(int(line.split()[1]) for line in lines if line.startswith(field)) / 1000

        before = memory("VmRSS")
        node.run("replicas", 3)
        start = time.monotonic()
        layout = node.ask("layout", "--plan", *["--add", "4T"] * 4)
        seconds = time.monotonic() - start
        assert layout["content"]["files"] > 10**6
        print(f"plan for a million objects: {seconds:.1f} s, {memory('VmHWM') - before:.0f} MB above the catalog's {before:.0f} MB")


def soak(args):
    """At most two nodes fail at a time, and each file has reached three nodes, so every read must work."""
    with Cell(args.program) as cell:
        cell.create(5, 3, "--cache-size", "1M")
        cell.fill(100, 10 * MB)
        cell.nodes[0].run("replicas", "--heal-after", "4s")
        end, rounds, reads = time.monotonic() + args.minutes * 60, 0, 0
        while time.monotonic() < end:
            rounds += 1
            *healthy, first, second = random.sample(cell.nodes, 5)
            for node in cell.nodes:
                change = random.choice([["--weight", f"{random.randint(1, 3)}T"], ["--zone", random.choice("abcd")], ["--reset"]])
                if random.random() < 0.3:
                    node.run("layout", "--node", random.choice(cell.nodes).name, *change)
            healthy[0].run("drain", first.name, "--no-wait", check=False)
            time.sleep(random.random())
            faults = {node: random.choice(["kill", "pause", "full", "none"]) for node in (first, second)}
            for node, fault in faults.items():
                if fault == "pause":
                    node.process.send_signal(signal.SIGSTOP)
                elif fault != "none":
                    node.kill()
                if fault == "full":
                    node.start("--disk-reserve", "9000T")
            for _ in range(random.randint(2, 25)):
                cell.check(random.choice(healthy), random.choice(list(cell.digests)))
                reads += 1
                # A copy that moves while the disks are read can be missed once.
                assert any(cell.count_copies()[0] >= 3 for _ in range(3)), f"under 3 copies in round {rounds}"
                time.sleep(1)
            for node, fault in faults.items():
                if fault == "pause":
                    node.process.send_signal(signal.SIGCONT)
                elif fault != "none":
                    node.kill()
                    node.start()
            healthy[0].run("drain", first.name, "--cancel")
            writer = random.choice(healthy)
            cell.write(writer, f"round{rounds}.bin", 100_000)
            for node in cell.nodes:
                wait_for(lambda path=node.folder / f"round{rounds}.bin": path.exists(), "a new file", 300)
            wait_for(lambda: cell.is_settled(["under"]), "three copies", 300)
        cell.settle()
        assert cell.count_copies() == (3, 3, len(cell.digests)), cell.count_copies()
        for node in cell.nodes:
            for name in cell.digests:
                cell.check(node, name)
        print(f"{rounds} rounds of faults in {args.minutes} min, {reads} reads: never under 3 copies, and exactly 3 at the end")


def main():
    parts = {part.__name__: part for part in (heal, speed, seaweed, four, million, soak)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the cellfs program")
    parser.add_argument("parts", nargs="*", help="the parts to run")
    parser.add_argument("--files", type=int, default=10_000, help="files in `heal` (10000)")
    parser.add_argument("--gigabytes", type=float, default=20, help="data in `heal`; `speed` and `seaweed` use half (20)")
    parser.add_argument("--minutes", type=float, default=60, help="duration of `soak` (60)")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(parts):
        parser.error(f"there is no part {min(unknown)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    sys.stdout.reconfigure(line_buffering=True)
    for name in args.parts or list(parts)[:-1]:
        parts[name](args)


if __name__ == "__main__":
    main()

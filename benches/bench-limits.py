#!/usr/bin/env python3
"""Prints the speed of cellfs as ratios to a FUSE server that does no work, and to rsync, etcd and sshd.

Needs root, for namespaces of its own. Runs each part as root and as the caller of sudo, or else as the user nobody.
The rivals take turns with cellfs, and each figure is the median of the rounds.
"""

import argparse
import asyncio
import getpass
import importlib
import os
import random
import shutil
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from loopback_cell import Cell, Node, enter_network_namespace, wait_for
from other_users import DEFAULT_USERS, open_fuse_to_all, run_as
from timed_commands import MIB, run, serve, time_rsync, write_random

scale = importlib.import_module("bench-scale")
ordered = importlib.import_module("bench-ordered")

FLOOR_FILES = 2000
COPIED_FILES = 5000
UPLOADED_FILES = 500


class Comparison(NamedTuple):
    """A figure of cellfs beside that of a rival."""

    row: str
    ours: float
    theirs: float


Part = Callable[[argparse.Namespace, Path], Iterator[Comparison]]


def make_tree(top: Path, count: int, seed: int) -> Path:
    """Writes text files of 6 kB on average, 20 in a directory, unless they exist."""
    if not top.exists():
        chance = random.Random(seed)
        words = ["".join(chance.choices("etaoinshrdlu_", k=chance.randint(2, 9))) for _ in range(300)] + ["\n"] * 40
        for number in range(count):
            path = top / f"{number // 200}/{number // 20}/{number}.c"
            path.parent.mkdir(parents=True, exist_ok=True)
            length = min(15000, 1 + int(chance.lognormvariate(6.4, 1)))
            path.write_text(" ".join(chance.choices(words, k=length)))
    return top


def await_rest(*pids: int) -> None:
    """Waits until the processes have finished their work, so that it slows down nothing else."""

    def count_ticks() -> int:
        fields = [Path(f"/proc/{pid}/stat").read_text().rsplit(") ", 1)[1].split() for pid in pids]
        return sum(int(it[11]) + int(it[12]) for it in fields)

    before = -2
    while (now := count_ticks()) - before > 1:
        before = now
        time.sleep(0.3)


def time_small_files(args: argparse.Namespace, top: Path, folder: Path, rest: Callable[[], None], restart: Callable[[], None]) -> dict[str, float]:
    """Returns the microseconds for each file."""
    archive = top / "other.tar"
    if not archive.exists():
        run("tar", "cf", archive, make_tree(top / "other", FLOOR_FILES, 2).name, cwd=top)
    commands: dict[str, tuple[object, ...]] = {
        "create": (args.floor, "create", "flat", FLOOR_FILES),
        "cp -a": ("cp", "-a", make_tree(top / "tree", FLOOR_FILES, 1), "copy"),
        "tar x": ("tar", "xf", archive),
        "first grep -r": ("grep", "-r", "NOWHERE", "copy"),
        "rm -rf": ("rm", "-rf", "copy"),
    }
    times = {}
    for row, command in commands.items():
        is_search = command[0] == "grep"
        if is_search:
            restart()
        rest()
        times[row] = run(*command, cwd=folder, status=int(is_search)) / FLOOR_FILES * 1e6
    return times


def compare_with_floor(args: argparse.Namespace, top: Path) -> Iterator[Comparison]:
    folder = top / "empty"
    folder.mkdir(exist_ok=True)
    with serve(args.floor, "serve", folder):
        wait_for(folder.is_mount, "the floor", 10, 0.01)
        # No page of a file that was written directly is cached, but its name is, which favors the floor.
        theirs = time_small_files(args, top, folder, lambda: None, lambda: None)
        run("fusermount3", "-u", folder)
    with Cell(args.program) as cell:
        node = cell.add()

        def restart() -> None:
            node.stop()
            node.start()

        ours = time_small_files(args, top, node.folder, lambda: await_rest(node.pid()), restart)
    for row, figure in ours.items():
        yield Comparison(f"{row}, µs a file, against the floor", figure, theirs[row])


def time_arrival(program: str, source: Path) -> float:
    """Returns the seconds for copying into a folder, until another node has all of it on its disk."""
    with Cell(program) as cell:
        author, receiver = cell.add(), cell.add()
        author.run("sync", "--level", "all", "--volume", "cell")
        await_rest(author.pid(), receiver.pid())
        os.sync()
        start = time.monotonic()
        run("cp", "-a", source, author.folder)
        author.run("sync", "--level", "all", "--volume", "cell", "--timeout", "10m")
        seconds = time.monotonic() - start
        run("diff", "-r", source, receiver.folder / source.name)
        return seconds


def compare_files(args: argparse.Namespace, top: Path) -> Iterator[Comparison]:
    tree = make_tree(top / "sources", COPIED_FILES, 3)
    yield Comparison(f"{COPIED_FILES:,} files on another node, s, against rsync", time_arrival(args.program, tree), time_rsync(top, tree))


def compare_large_file(args: argparse.Namespace, top: Path) -> Iterator[Comparison]:
    file = write_random(top / "large", 1024)
    has_sha = "sha_ni" in Path("/proc/cpuinfo").read_text() or "sha2" in Path("/proc/cpuinfo").read_text()
    programs = {"with": args.program, "without": args.without_sha} if has_sha else {"without": args.program}
    for word, program in programs.items():
        if program:
            yield Comparison(f"1 GiB {word} SHA instructions, s, against rsync", time_arrival(program, file), time_rsync(top, file))
    file.unlink()


def has_bytes(path: Path, offset: int, wanted: bytes) -> bool:
    with path.open("rb", buffering=0) as file:
        return os.pread(file.fileno(), len(wanted), offset) == wanted


def time_change(author: Node, receiver: Node, mib: int) -> float:
    """Returns the median milliseconds until the receiver shows 4 KiB that were changed in the middle of a file."""
    name = f"{mib}.dat"
    write_random(author.folder / name, mib)
    times = []
    for number in range(3):
        author.run("sync", "--level", "all", "--volume", "cell", "--timeout", "30m")
        await_rest(author.pid(), receiver.pid())
        offset, new = (mib // 2 + 3 * number) * MIB, os.urandom(4096)
        start = time.monotonic()
        with (author.folder / name).open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), new, offset)
        wait_for(partial(has_bytes, receiver.folder / name, offset, new), "the change", 600, 0.002)
        times.append(1000 * (time.monotonic() - start))
    return statistics.median(times)


def compare_changes(args: argparse.Namespace, _: Path) -> Iterator[Comparison]:
    with Cell(args.program) as cell:
        nodes = cell.add(), cell.add()
        small = time_change(*nodes, 100)
        yield Comparison(f"4 KiB in {args.changed_mib:,} MiB until visible, ms, against 100 MiB", time_change(*nodes, args.changed_mib), small)


def compare_put(args: argparse.Namespace, _: Path) -> Iterator[Comparison]:
    ours, theirs = scale.measure("put", args.program), scale.measure_etcd(args.etcd)
    row = "PUT of 1 kB, 1 at a time, per s"
    yield Comparison("PUT on one connection, per s, against etcd", ours[row], theirs[row])


def compare_swaps(args: argparse.Namespace, _: Path) -> Iterator[Comparison]:
    with Cell(args.program) as cell:
        holder = cell.add()
        cell.add()
        cell.add()
        holder.run("sync", "--volume", "cell")
        holder.run("order", holder.folder / "ordered")
        swap = ordered.swap_in_cellfs(holder.run("token", "create", "bench", "--rights", "write"))
        ours = asyncio.run(ordered.measure_swaps(urlsplit(holder.run("volume", "url")).port, swap, 1))[0]
        with ordered.run_etcd(args.etcd, cell.top) as port:
            theirs = asyncio.run(ordered.measure_swaps(port, ordered.swap_in_etcd, 1))[0]
    yield Comparison("compare-and-swap, ms, against etcd", ours, theirs)


def compare_uploads(args: argparse.Namespace, top: Path) -> Iterator[Comparison]:
    if getpass.getuser() == "nobody":
        print("nobody SFTP is skipped, because sshd refuses a locked account; run the benchmark with sudo from your own")
        return
    with tempfile.TemporaryDirectory(dir=top) as name, Cell(args.program) as cell:
        own = Path(name)
        key, small, plain = own / "key", own / "small", own / "plain"
        small.mkdir()
        plain.mkdir()
        for number in range(UPLOADED_FILES):
            (small / str(number)).write_bytes(os.urandom(4096))
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)

        def count_uploads(port: int, directory: str) -> float:
            (own / "batch").write_text(f"put -r {small} {directory}/small\n")
            options = ("-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", "-oLogLevel=error")
            return UPLOADED_FILES / run("sftp", "-q", "-F/dev/null", *options, "-i", key, "-P", port, "-b", own / "batch", f"{getpass.getuser()}@127.0.0.1")

        cell.add("--ssh-listen", "127.0.0.1:2201", "--ssh-key-file", f"{key}.pub")
        sshd = args.user_sshd if os.getuid() else shutil.which("sshd") or args.user_sshd
        settings = (f"AuthorizedKeysFile {key}.pub", "StrictModes no", "PidFile none", "Subsystem sftp internal-sftp", "ListenAddress 127.0.0.1")
        with serve(sshd, "-D", "-f", "/dev/null", "-h", key, "-p", 2202, *(f"-o{it}" for it in settings)):
            time.sleep(0.5)
            yield Comparison("SFTP uploads of 4 KiB, per s, against sshd", count_uploads(2201, "/cell"), count_uploads(2202, str(plain)))


PARTS: dict[str, Part] = {
    "floor": compare_with_floor,
    "files": compare_files,
    "large": compare_large_file,
    "change": compare_changes,
    "put": compare_put,
    "sftp": compare_uploads,
    "swap": compare_swaps,
}


def measure(args: argparse.Namespace, top: Path) -> None:
    for part in args.parts:
        rows: dict[str, list[Comparison]] = defaultdict(list)
        for _ in range(1 if part == "change" else args.rounds):
            for comparison in PARTS[part](args, top):
                rows[comparison.row].append(comparison)
        for row, rounds in rows.items():
            ours, theirs = statistics.median(it.ours for it in rounds), statistics.median(it.theirs for it in rounds)
            print(f"{getpass.getuser():6} {row:62}{ours:9.1f}{theirs:9.1f}  ratio {ours / theirs:.2f}", flush=True)


def measure_as(user: str, args: argparse.Namespace) -> None:
    """Measures with copies of the programs that the user can reach."""
    with tempfile.TemporaryDirectory(prefix="bench-limits-") as name:
        programs = ("program", "floor", "etcd", "user_sshd", "without_sha")
        copies = {program: shutil.copy(getattr(args, program), name) for program in programs if getattr(args, program)}
        if not run_as(user, Path(name), partial(measure, argparse.Namespace(**vars(args) | copies), Path(name))):
            sys.exit(f"the benchmark has failed for {user}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the cellfs program")
    parser.add_argument("--floor", required=True, help="the program of benches/floor")
    parser.add_argument("--etcd", required=True, help="the etcd program")
    parser.add_argument("--without-sha", help="the cellfs program from without-sha.sh")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--users", nargs="+", default=DEFAULT_USERS)
    parser.add_argument("--user-sshd", default="/usr/sbin/sshd", help="OpenSSH's server for ordinary users; root takes the one on PATH")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--changed-mib", type=int, default=10240, help="the size of the file in the part `change`")
    args = parser.parse_args()
    enter_network_namespace()
    open_fuse_to_all()
    Path("/run/sshd").mkdir(exist_ok=True)
    for user in args.users:
        measure_as(user, args)


if __name__ == "__main__":
    main()

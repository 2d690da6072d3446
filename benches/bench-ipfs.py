#!/usr/bin/env python3
"""Measures Kubo with its blocks in a cell of three nodes with two copies, beside Kubo on the plain disk."""

import argparse
import hashlib
import os
import random
import shutil
import subprocess
import time
from collections import Counter
from pathlib import Path

from loopback_cell import Cell, Node, enter_network_namespace, wait_for

MIB = 1 << 20


class Kubo:
    """An offline repository of Kubo."""

    def __init__(self, program: str, path: Path) -> None:
        self.program, self.path = program, path
        self.environment = os.environ | {"IPFS_PATH": str(path), "IPFS_TELEMETRY": "off"}
        self.run("init", "--empty-repo", "--profile", "test")
        self.run("config", "--json", "AutoConf.Enabled", "false")

    def run(self, *words: object) -> str:
        command = [self.program, "--offline", *map(str, words)]
        return subprocess.run(command, env=self.environment, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()

    def move_blocks(self, node: Node) -> None:
        (node.folder / ".gitattributes").write_text("/blocks/*/** filter=lfs\n")
        node.run("sync", "--level", "1", node.folder)
        shutil.move(self.path / "blocks", node.folder)
        (self.path / "blocks").symlink_to(node.folder / "blocks")

    def add(self, file: Path, block_bytes: int) -> tuple[str, float]:
        start = time.monotonic()
        return self.run("add", "--quieter", "--cid-version=1", f"--chunker=size-{block_bytes}", file), time.monotonic() - start

    def time_cat(self, cid: str, file: Path) -> float:
        start, copy = time.monotonic(), file.with_suffix(".copy")
        with open(copy, "wb") as out:
            subprocess.run([self.program, "--offline", "cat", "--progress=false", cid], env=self.environment, stdout=out, check=True)
        seconds = time.monotonic() - start
        with open(file, "rb") as original, open(copy, "rb") as read:
            assert hashlib.file_digest(original, "sha256").digest() == hashlib.file_digest(read, "sha256").digest()
        return seconds


def describe_use(node: Node) -> str:
    times = Path(f"/proc/{node.pid()}/stat").read_text().rsplit(")", 1)[1].split()[11:13]
    peak = next(it for it in Path(f"/proc/{node.pid()}/status").read_text().splitlines() if it.startswith("VmHWM"))
    return f"{node.name} {sum(map(int, times)) / os.sysconf('SC_CLK_TCK'):.0f} s, {int(peak.split()[1]) // 1024} MiB"


def has_exact_copies(nodes: list[Node], blocks: int, copies: int) -> bool:
    holders = Counter(head for node in nodes for head in node.retained())
    return len(holders) >= blocks and set(holders.values()) == {copies}


def measure(args: argparse.Namespace, blocks: int) -> None:
    with Cell(args.program) as cell:
        nodes = [cell.add() for _ in range(args.nodes)]
        copies = min(2, args.nodes)
        nodes[0].run("copies", copies)
        file, generator = cell.top / "content", random.Random(blocks)
        with open(file, "wb") as out:
            out.writelines(generator.randbytes(args.block_bytes) for _ in range(blocks))
        plain, ours = (Kubo(args.ipfs, cell.top / it) for it in ("plain", "ours"))
        ours.move_blocks(nodes[0])
        (cid, plain_add), (_, our_add) = (it.add(file, args.block_bytes) for it in (plain, ours))
        start = time.monotonic()
        plain_cat, our_cat = (it.time_cat(cid, file) for it in (plain, ours))
        wait_for(lambda: has_exact_copies(nodes, blocks, copies), "the copies", 3600, 1 + blocks / 20_000)
        print(f"{blocks} blocks of {args.block_bytes} bytes; all copies and drops were done {time.monotonic() - start:.0f} s after the add")
        for name, mine, theirs in (("add", our_add, plain_add), ("cat", our_cat, plain_cat)):
            print(f"  ipfs {name}: {mine:.1f} s; plain disk {theirs:.1f} s, ratio of speeds {theirs / mine:.2f}")
        print(f"  processor time and peak memory: {'; '.join(map(describe_use, nodes))}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the cellfs program")
    parser.add_argument("--ipfs", default="ipfs", help="Kubo's program")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--block-bytes", type=int, default=MIB // 4)
    parser.add_argument("--blocks", type=int, nargs="+", default=[4096], help="one run for each number")
    args = parser.parse_args()
    enter_network_namespace()
    for blocks in args.blocks:
        measure(args, blocks)


if __name__ == "__main__":
    main()

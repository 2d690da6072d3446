#!/usr/bin/env python3
"""Measures a large cell of real nodes beside one of 20. Needs root, for a network namespace.

Each node has a loopback address of its own and a mounted folder. Bytes are IP packets, counted once.
"""

import argparse
import json
import os
import random
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from loopback_cell import MB, Cell, Node, enter_network_namespace, wait_for

SMALL_CELL = 20
# Longer than a link on demand lasts.
SETTLE_S = 60


def read_sent_bytes() -> int:
    line = next(line for line in Path("/proc/net/dev").read_text().splitlines() if "lo:" in line)
    return int(line.split(":")[1].split()[8])


def read_cpu_seconds(nodes: list[Node]) -> float:
    """Reads the clocks of whole processes, which are finer than the ticks in /proc and include ended threads."""
    return sum(time.clock_gettime(~node.pid() << 3 | 2) for node in nodes)


def count_peers(node: Node, field: str, values: set[str]) -> int:
    return sum(peer.get(field) in values for peer in node.ask("status")["peers"])


def is_connected_to(node: Node, count: int) -> bool:
    return count_peers(node, "state", {"connected"}) == count


def has_received(node: Node, size: int) -> bool:
    return node.received() >= size


def join(cell: Cell, count: int) -> float:
    """Returns the seconds until every node has its folder and is connected to all others."""
    ticket = cell.add().run("invite", "--uses", count)
    start = time.monotonic()
    others = [Node(cell, f"n{n}", [], f"127.1.{n // 250}.{n % 250 + 1}") for n in range(2, count + 1)]
    cell.everyone += others
    cell.nodes += others
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda node: node.start("--join", ticket), others))
    for node in cell.nodes:
        wait_for(partial(is_connected_to, node, count - 1), f"the peers of {node.name}", 900)
    return time.monotonic() - start


def measure_idle(nodes: list[Node], seconds: float) -> tuple[float, float]:
    """Returns a node's percent of a core, and its megabytes a day."""
    time.sleep(SETTLE_S)
    cpu, sent = read_cpu_seconds(nodes), read_sent_bytes()
    time.sleep(seconds)
    cpu, sent = read_cpu_seconds(nodes) - cpu, read_sent_bytes() - sent
    return 100 * cpu / seconds / len(nodes), sent * 86400 / seconds / len(nodes) / MB


def time_edit(nodes: list[Node]) -> float:
    """Returns the seconds until the folders of all nodes show a new small file."""
    name, author = f"{os.urandom(4).hex()}.txt", random.choice(nodes)
    start = time.monotonic()
    (author.folder / name).write_text(name)
    for node in nodes:
        wait_for((node.folder / name).exists, f"the edit on {node.name}", 300, 0.01)
    return time.monotonic() - start


def spread_file(cell: Cell, size: int) -> tuple[float, float]:
    """Returns the seconds until all nodes keep a new file, and the author's sent bytes in units of the file."""
    author = cell.nodes[len(cell.nodes) // 2]
    port = author.flags[1].rsplit(":", 1)[1]
    rule = f"meta l4proto {{ tcp, udp }} th sport {port} counter"
    subprocess.run(["nft", f"table ip bench {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}"], check=True)
    start = time.monotonic()
    cell.write(author, "large.bin", size)
    for node in cell.nodes:
        if node is not author:
            wait_for(partial(has_received, node, size), f"the file on {node.name}", 1800, 1)
    seconds = time.monotonic() - start
    listing = json.loads(subprocess.check_output(["nft", "-j", "list", "table", "ip", "bench"]))
    for node in random.sample(cell.nodes, 5):
        cell.check(node, "large.bin")
    return seconds, listing["nftables"][-1]["rule"]["expr"][-1]["counter"]["bytes"] / size


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath)
    parser.add_argument("--nodes", type=int, default=200)
    parser.add_argument("--idle-seconds", type=int, default=60)
    parser.add_argument("--file-mb", type=int, default=50)
    options = parser.parse_args()
    enter_network_namespace()

    with Cell(options.program) as cell:
        join(cell, SMALL_CELL)
        small = measure_idle(cell.nodes, options.idle_seconds)
        print(f"idle in a cell of {SMALL_CELL}: {small[0]:.3f} % of a core, {small[1]:.1f} MB a day")
    with Cell(options.program) as cell:
        print(f"{options.nodes} nodes have joined: {join(cell, options.nodes):.0f} s")
        cpu, sent = measure_idle(cell.nodes, options.idle_seconds)
        print(f"idle: {cpu:.3f} % of a core ({cpu / small[0]:.2f} times), {sent:.1f} MB a day ({sent / small[1]:.2f} times)")
        links = [count_peers(node, "path", {"local", "direct", "tcp", "forwarded"}) for node in cell.nodes]
        print(f"links of a node: median {statistics.median(links):.0f}, most {max(links)}")
        edits = []
        for _ in range(5):
            time.sleep(15)
            edits.append(time_edit(cell.nodes))
        print(f"an edit reaches the last node: median {statistics.median(edits):.2f} s, slowest {max(edits):.2f} s")
        seconds, copies = spread_file(cell, options.file_mb * MB)
        print(f"a file of {options.file_mb} MB reaches all: {seconds:.0f} s, and its author sends it {copies:.1f} times")
        time.sleep(SETTLE_S)
        for node in random.sample(cell.nodes, len(cell.nodes) * 3 // 10):
            node.kill()
            cell.nodes.remove(node)
        print(f"the next edit after 30 % are killed: {time_edit(cell.nodes):.2f} s")
        noticed = wait_for(partial(is_connected_to, cell.nodes[0], len(cell.nodes) - 1), "the dead to be noticed", 300)
        print(f"a node knows all the dead after {noticed:.0f} s more")


if __name__ == "__main__":
    main()

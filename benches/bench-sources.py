#!/usr/bin/env python3
"""Reads a large file from four nodes and from one. Each node's upload is limited, as by a network card."""

import argparse
import hashlib
import time

from loopback_cell import MB, Cell, Node, enter_network_namespace, wait_for

FILE_BYTES = 200 * MB


def measure(cell: Cell, reader: Node, name: str) -> float:
    start = time.monotonic()
    assert hashlib.sha256((reader.folder / name).read_bytes()).digest() == cell.digests[name]
    return FILE_BYTES / MB / (time.monotonic() - start)


def main(program: str) -> None:
    with Cell(program) as cell:
        holders, reader = [cell.add() for _ in range(4)], cell.add("--keep", "none")
        for name in ("first", "second"):
            cell.write(holders[0], name, FILE_BYTES)
        wait_for(lambda: all(len(it.retained()) == 2 for it in holders) and (reader.folder / "second").exists(), "the copies")
        for node in holders:
            node.run("node", "rate", "--upload", "10M", "--limit-local")
        four = measure(cell, reader, "first")
        for node in holders[1:]:
            node.run("node", "stop")
        one = measure(cell, reader, "second")
        print(f"a read from four nodes: {four:.1f} MB/s; from one {one:.1f} MB/s, ratio {four / one:.2f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the cellfs program")
    args = parser.parse_args()
    enter_network_namespace()
    main(args.program)

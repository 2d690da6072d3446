#!/usr/bin/env python3
"""Runs five nodes with 3 copies through random faults. Needs root and faketime.

Each node has its own network namespace, and the clocks are up to an hour apart. In each round, the
layout changes and either the network is cut in two, or two nodes crash, pause, fill up or lose
content unnoticed while one of them drains. Halfway, a node stays away for a month.
Every read must work, and no file may ever have fewer than 3 copies.
"""

import argparse
import os
import random
import signal
import subprocess
import time
from collections import Counter
from contextlib import ExitStack

from loopback_cell import (
    LARGE_AT_ANY_SIZE,
    MB,
    Cell,
    Node,
    enter_network_namespace,
    wait_for,
)

MONTH_SECONDS = 31 * 86400


def run(command: str) -> str:
    return subprocess.run(command.split(), check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def create_host(number: int, stack: ExitStack) -> str:
    """Creates a network namespace on the bridge `left`. Returns the command that enters it."""
    holder = stack.enter_context(subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE))
    namespace = f"/proc/{holder.pid}/ns/net"
    wait_for(lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"), "a namespace", pause=0.01)
    run(f"ip link add n{number} master left up type veth peer name eth0 netns {holder.pid}")
    for command in ("link set lo up", f"address add 10.0.0.{number}/24 dev eth0", "link set eth0 up"):
        run(f"nsenter --net={namespace} ip {command}")
    return f"nsenter --net={namespace}"


class Soak:
    """The cell, with counts of what it has been through."""

    def __init__(self, cell: Cell, stack: ExitStack) -> None:
        self.cell = cell
        self.counts: Counter[str] = Counter()
        for bridge in ("left", "right"):
            run(f"ip link add {bridge} up type bridge")
        self.hosts = {f"n{number}": create_host(number, stack) for number in range(1, 6)}
        self.faketime = run("faketime -m -f +0 printenv LD_PRELOAD")
        for number, host in enumerate(self.hosts.values(), 1):
            cell.add("--cache-size", "1M", address=f"10.0.0.{number}", wrapper=host.split())
        cell.nodes[0].run("copies", 3)
        (cell.nodes[0].folder / ".gitattributes").write_text(LARGE_AT_ANY_SIZE)
        cell.nodes[0].run("sync", "--volume", "cell")
        cell.fill(100, 10 * MB)
        for node in cell.nodes:
            self.restart_later(node, 0)
        cell.settle()
        cell.nodes[0].run("copies", "--heal-after", "4s")

    def restart_later(self, node: Node, seconds: int) -> None:
        """Restarts a node with its clock ahead by `seconds`, and by up to an hour more."""
        seconds += 900 * self.cell.nodes.index(node)
        clock = [f"LD_PRELOAD={self.faketime}", f"FAKETIME=+{seconds}", "FAKETIME_DONT_FAKE_MONOTONIC=1"]
        node.wrapper = [*self.hosts[node.name].split(), "env", *clock]
        node.kill()
        node.start()

    def change_layout(self, node: Node) -> None:
        change = random.choice([["--weight", f"{random.randint(1, 3)}T"], ["--zone", random.choice("abcd")], ["--reset"]])
        node.run("copies", "layout", "--node", random.choice(self.cell.nodes).name, *change)

    def read_for_a_while(self, healthy: list[Node]) -> None:
        for _ in range(random.randint(2, 25)):
            self.cell.check(random.choice(healthy), random.choice(list(self.cell.digests)))
            self.counts["reads"] += 1
            # A copy that moves while the disks are read can be missed once.
            assert any(self.cell.count_copies()[0] >= 3 for _ in range(3)), f"under 3 copies after {self.counts}"
            time.sleep(1)

    def cut_network(self, healthy: list[Node], others: list[Node]) -> None:
        for node in others:
            run(f"ip link set {node.name} master right")
        for node in (healthy[0], others[0]):
            self.change_layout(node)
        self.read_for_a_while(healthy)
        for node in others:
            run(f"ip link set {node.name} master left")
        self.counts["cuts"] += 1

    def break_nodes(self, healthy: list[Node], others: list[Node]) -> None:
        for node in random.sample(self.cell.nodes, random.randint(0, 3)):
            self.change_layout(node)
        healthy[0].run("node", "drain", others[0].name, "--no-wait", check=False)
        time.sleep(random.random())
        faults = {node: random.choice(["crashes", "pauses", "full disks", "false claims"]) for node in others}
        for node, fault in faults.items():
            self.counts[fault] += 1
            if fault == "pauses":
                os.kill(node.pid(), signal.SIGSTOP)
            elif fault == "false claims":
                zero_some_copies(node)
            else:
                node.kill()
            if fault == "full disks":
                node.start("--disk-reserve", "9000T")
        self.read_for_a_while(healthy)
        for node, fault in faults.items():
            if fault == "pauses":
                os.kill(node.pid(), signal.SIGCONT)
            elif fault == "false claims":
                node.run("node", "scrub", check=False)
            else:
                node.kill()
                node.start()
        healthy[0].run("node", "drain", others[0].name, "--cancel")

    def stay_away_for_a_month(self) -> None:
        absent, *present = random.sample(self.cell.nodes, 5)
        absent.kill()
        for node in present:
            self.restart_later(node, MONTH_SECONDS)
        self.change_layout(present[0])
        self.cell.write(present[0], "a-month-later.bin", 100_000)
        present[0].run("sync", "--level", 3, "--volume", "cell", "--timeout", "300s")
        self.read_for_a_while(present)
        self.restart_later(absent, MONTH_SECONDS)
        self.counts["months away"] += 1

    def recover(self, writer: Node) -> None:
        """Waits until the nodes agree on the files and the layout, and each file has its copies."""
        self.counts["rounds"] += 1
        name, nodes = f"round{self.counts['rounds']}.bin", self.cell.nodes
        self.cell.write(writer, name, 100_000)
        wait_for(lambda: all((node.folder / name).exists() for node in nodes), "a new file", 300)

        def layout_on(node: Node) -> str:
            return str([(it["name"], it["weight"], it["zone"], it["state"]) for it in node.ask("copies", "layout")["nodes"]])

        wait_for(lambda: len({layout_on(node) for node in nodes}) == 1, "one layout", 300)
        wait_for(lambda: self.cell.is_settled(["under"]), "three copies", 300)


def zero_some_copies(node: Node) -> None:
    """Overwrites content behind the node's back, so that it claims copies that it lacks."""
    containers = list(node.state.glob("volumes/cell/chunks/containers/*.data"))
    for path in random.sample(containers, min(10, len(containers))):
        try:
            with open(path, "r+b") as file:
                file.write(bytes(1000))
        except FileNotFoundError:
            pass  # The node has dropped the copy meanwhile.


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the cellfs program")
    parser.add_argument("--minutes", type=float, default=60, help="the duration (60)")
    args = parser.parse_args()
    enter_network_namespace()
    with ExitStack() as stack, Cell(args.program) as cell:
        soak, start = Soak(cell, stack), time.monotonic()
        while (minutes := (time.monotonic() - start) / 60) < args.minutes:
            nodes = random.sample(cell.nodes, 5)
            if minutes > args.minutes / 2 and not soak.counts["months away"]:
                soak.stay_away_for_a_month()
            else:
                random.choice([soak.cut_network, soak.break_nodes, soak.break_nodes])(nodes[:3], nodes[3:])
            soak.recover(nodes[0])
        cell.settle()
        assert cell.count_copies() == (3, 3, len(cell.digests)), cell.count_copies()
        for node in cell.nodes:
            for name in cell.digests:
                cell.check(node, name)
        print(", ".join(f"{count} {what}" for what, count in soak.counts.most_common()))
        print("no read failed, no file was under 3 copies, and each has exactly 3 at the end")


if __name__ == "__main__":
    main()

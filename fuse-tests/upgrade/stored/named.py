"""A named cell of two nodes with the features of release 0.4.0. Each node has work that the other has not received.

It has links with passwords, and an unsettled store. Ann's node has stopped in order, and Bob's was killed.
"""

import base64
import os
import re
from functools import partial
from pathlib import Path
from typing import Any

from .files import clone_at, fast_forward, replace_in, url, write_durably
from .nodes import HttpAnswer, Node, expect, run, wait_for, wait_for_file

ANN = Node("ann", 23931, cell="trip")
BOB = Node("bob", 23932)
NODES = [ANN, BOB]
STATE_OF_ANN = "lib/cellfs-cells/trip"
PASSWORD = "blue lake"
PLAN = "".join(f"day {number}\n" for number in range(1, 10))
UNSETTLED = [["profile", True, ["ann", "bob"]]]


def keep_named_cells_here() -> None:
    """Root's named cells are below /var/lib. The mount exists only in the namespace of this process."""
    os.makedirs("lib", exist_ok=True)
    run("mount", "--bind", "lib", "/var/lib")


def open_link(node: Node, link: str, password: str | None, upload: bytes | None = None) -> HttpAnswer:
    credentials = password and base64.b64encode(f"guest:{password}".encode()).decode()
    return node.http(re.sub(r"^https?://[^/]+", "", link), credentials, upload, scheme="Basic")


def sync() -> None:
    BOB.sync()
    ANN.sync()


def list_conflicts(node: Node) -> list[Any]:
    conflicts = node.ask("conflicts")["conflicts"]
    return [[item["path"], "store" in item, sorted(side["name"] for side in item["copies"])] for item in conflicts]


def record_links(notes: dict[str, Any]) -> None:
    Path("ann/offer").write_text("offer\n")
    os.mkdir("ann/inbox")
    sync()
    terms = ["--expires", "never", "--password"]
    typed = f"{PASSWORD}\n".encode()
    notes["link"] = ANN.run("share", "ann/offer", *terms, stdin=typed)
    notes["inbox"] = ANN.run("share", "ann/inbox", "--upload", "100K", "--upload-only", *terms, stdin=typed)


def write_store(node: Node, text: str) -> None:
    for name in ["data", "index"]:
        Path(node.name, "profile", name).write_text(f"{name} of {text}\n")


def record_store() -> None:
    Path("ann/.gitattributes").write_text("profile store\n")
    os.mkdir("ann/profile")
    write_store(ANN, "nobody")
    sync()

    BOB.run("node", "pause")
    for node in NODES:
        write_store(node, node.name)
        node.sync("--level", "1")
    BOB.run("node", "resume")
    sync()
    for node in NODES:
        wait_for("the store is unsettled", partial(list_conflicts, node), UNSETTLED)


def work_alone(node: Node, day: str, activity: str) -> str:
    """Changes the plan, and returns the commit that a clone of the node has afterwards."""
    replace_in(f"{node.name}/plan", day, activity)
    node.sync("--level", "1")
    run("git", "clone", url(node), activity)
    return run("git", "-C", activity, "rev-parse", "HEAD").strip()


def record() -> dict[str, Any]:
    notes: dict[str, Any] = {}
    keep_named_cells_here()
    ANN.start()
    ANN.run("volume", "retention", "--keep-all")
    BOB.start("--join", ANN.run("invite"))
    Path("ann/plan").write_text(PLAN)
    record_links(notes)
    record_store()

    ANN.stop()
    notes["clone of bob"] = work_alone(BOB, "day 8", "hike")
    write_durably("bob/receipt", "receipt\n")
    BOB.kill()
    ANN.start()
    notes["clone of ann"] = work_alone(ANN, "day 2", "swim")
    ANN.stop()
    return notes


def check_unsent_work(notes: dict[str, Any]) -> None:
    ANN.start()
    expect("Ann has only her own work", Path("ann/plan").read_text(), PLAN.replace("day 2", "swim"))
    clone_at(ANN, "ann.clone", notes["clone of ann"])
    work_alone(ANN, "day 5", "rest")
    fast_forward("ann.clone", ANN)

    BOB.start()
    sync()
    merged = PLAN.replace("day 2", "swim").replace("day 5", "rest").replace("day 8", "hike")
    for node in NODES:
        wait_for_file(f"{node.name}/plan", merged.encode())
        wait_for_file(f"{node.name}/receipt", b"receipt\n")
    clone_at(ANN, "bob.clone", notes["clone of bob"])
    for clone in ["ann.clone", "bob.clone"]:
        fast_forward(clone, BOB)
        expect("a clone gets the merged text", Path(clone, "plan").read_text(), merged)


def check_links(notes: dict[str, Any]) -> None:
    for node in NODES:
        expect("a link opens with its password", open_link(node, notes["link"], PASSWORD).body, b"offer\n")
        statuses = [open_link(node, notes["link"], password).status for password in [None, "red lake"]]
        expect("a link needs its password", statuses, [401, 401])
    address = notes["inbox"] + "/letter"
    expect("a link takes an upload", open_link(ANN, address, PASSWORD, b"letter").status, 201)
    wait_for_file("bob/inbox/letter", b"letter")
    expect("a link for uploads shows nothing", open_link(ANN, address, PASSWORD).status, 403)


def check_store() -> None:
    for node in NODES:
        expect("the store is still unsettled", list_conflicts(node), UNSETTLED)
    ANN.run("resolve", "ann/profile", "--take", "bob")
    for name in ["data", "index"]:
        wait_for_file(f"ann/profile/{name}", f"{name} of bob\n".encode())
    wait_for("the store is settled", partial(list_conflicts, BOB), [])


def check(notes: dict[str, Any]) -> None:
    keep_named_cells_here()
    check_unsent_work(notes)
    members = sorted([member["name"], member["role"]] for member in BOB.ask("node", "list")["members"])
    expect("the guest of a named cell is a writer", members, [["ann", "admin"], ["bob", "writer"]])
    expect("a named cell takes no secret", ANN.attempt("node", "secret", "replace").returncode != 0, True)
    check_links(notes)
    check_store()
    for node in NODES:
        node.stop()

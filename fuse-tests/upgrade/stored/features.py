"""A cell of three nodes with the features of release 0.1.0 and, if its notes have them, those of release 0.2.0.

It has tokens, policies, objects, a purge, a cut history, local paths, a mirror and an event cursor. Release 0.2.0 adds
an ordered directory, limits of volumes, an SSH key and the cell's secret.
"""

import hashlib
import json
import os
import re
import time
from functools import partial
from pathlib import Path
from typing import Any

from .archive import squares
from .interfaces import list_command_fields, list_fields, select_required
from .nodes import CENTURY, Node, expect, run, wait_for, wait_for_file

A = Node("a", 43911)
B = Node("b", 43912)
C = Node("c", 43913)
NODES = [A, B, C]
OBJECT = b"an object" * 1000
JSON_COMMANDS = [
    "status", "status --check", "version", "node list", "token list", "volume list", "mirror list", "log", "log a/text",
    "conflicts", "volume merges", "volume retention", "volume purge", "node tags", "copies", "copies layout", "sync",
    "info a/text", "gossip kv list", "object list", "volume ignore", "node gc", "node scrub", "doctor",
    "status --jobs", "info a/large", "deleted", "order", "ssh keys", "ssh fingerprint", "node rate",
    "volume quota --volume limited", "web --print",
]
JSON_ROUTES = ["/v1/status", "/v1/health", "/v1/files/cell/", "/v1/objects", "/v1/locate/cell/text"]


def list_offered(token: str) -> set[str]:
    """Lists the fields of JSON, the routes, the headers of a file, and the metrics."""
    found: set[str] = set()
    for line in JSON_COMMANDS:
        found |= list_command_fields(A, line)
    for route, methods in json.loads(A.http("/v1/openapi.json", token).body)["paths"].items():
        found |= {f"route {method} {route}" for method in methods}
    for route in JSON_ROUTES:
        found |= set(list_fields(json.loads(A.http(route, token).body), f"http {route}: "))
    found |= {f"header {name}" for name in A.http("/v1/files/cell/text", token).headers}
    metrics = re.findall(r"^# TYPE (\S+)", A.http("/metrics", token).body.decode(), re.MULTILINE)
    return found | {f"metric {name}" for name in metrics}


def describe_0_1() -> dict[str, Any]:
    files = ["a/text", "a/large", "b/large", "c/large", "c/keys/one", "a/app/node_modules/x"]
    layout = A.ask("copies", "layout")
    zones = sorted([node["name"], node["zone"] or ""] for node in layout["nodes"])
    volumes = A.ask("volume", "list")["volumes"]
    return {
        "files": {name: hashlib.sha256(Path(name).read_bytes()).hexdigest() for name in files},
        "local only": os.path.exists("b/app/node_modules"),
        "purged": os.path.exists("a/secret"),
        "tokens": sorted([token["name"], token["rights"], token["path"]] for token in A.ask("token", "list")["tokens"]),
        "policy": A.ask("volume", "retention")["policy"],
        "copies": [layout["number"], layout["heal_after"], zones],
        "objects": sorted(item["id"] for item in A.ask("object", "list")["objects"]),
        "volumes": sorted([item["name"], item["default_branch"], json.dumps(item.get("nodes"))] for item in volumes),
        "mirrors": [[item["volume"], item["url"], item["push"]] for item in A.ask("mirror", "list")["mirrors"]],
        "entry": A.run("gossip", "kv", "get", "region"),
        "members": sorted(member["name"] for member in A.ask("node", "list")["members"]),
    }


def describe_0_2() -> dict[str, Any]:
    order = A.ask("order")
    limits = A.ask("volume", "quota", "--volume", "renamed")
    return {
        "ordered": [[item["path"] for item in order["directories"]], sorted(item["name"] for item in order["voters"])],
        "limits": [limits["quota"], limits["protected"]],
        "keys": [[key["fingerprint"], key["token"], key["valid"]] for key in A.ask("ssh", "keys")["keys"]],
        "host key": A.ask("ssh", "fingerprint")["fingerprint"],
    }


def set_retention(period: str, days: int) -> None:
    policy = ["--keep-within", period, "--keep-daily", str(days), "--keep-monthly", "0"]
    A.run("volume", "retention", *policy, "--history", "--yes")


def record_history() -> None:
    for version in range(4):
        Path("a/text").write_text(f"version {version}\n")
        Path("a/large").write_bytes(b"%d" % version + squares(450_000))
        A.sync()
    Path("a/secret").write_text("correct horse battery\n")
    Path("a/.cellfsignore").write_text("node_modules/\n")
    os.makedirs("a/app/node_modules")
    Path("a/app/node_modules/x").write_text("local\n")
    A.sync()
    A.run("volume", "purge", "a/secret", "--yes")

    set_retention("1s", days=0)
    time.sleep(3)  # The versions must outlive the period.
    for node in NODES:
        node.run("node", "gc")
    set_retention(CENTURY, days=7)


def record_0_1(notes: dict[str, Any]) -> None:
    notes["token"] = A.run("token", "create", "all", "--rights", "admin", "--all-volumes")
    notes["docs"] = B.run("token", "create", "docs", "--path", "/keys")
    notes["revoked"] = A.run("token", "create", "gone")
    A.run("token", "remove", "gone")
    record_history()

    A.run("copies", "2", "--heal-after", "10min")
    A.run("copies", "layout", "--node", "b", "--zone", "paris")
    A.run("node", "tags", "--set", "archive")
    A.run("volume", "create", "media", "--nodes", "tag:archive")
    A.run("volume", "create", "notes")
    A.run("mirror", "add", "http://127.0.0.1:9/notes.git", "--push", "--volume", "notes")
    A.run("gossip", "kv", "set", "region", "eu")
    notes["object"] = A.run("object", "add", "-", "--level", "2", stdin=OBJECT)
    A.run("object", "remove", "--volume", "cell", A.run("object", "add", "-", stdin=b"a deleted object"))


def record_0_2(notes: dict[str, Any]) -> None:
    A.run("order", "a/db")
    run("flock", "b/db/lock", "sh", "-c", "echo 41 >b/db/count")
    A.run("volume", "create", "limited")
    A.run("volume", "quota", "1G", "--volume", "limited")
    A.run("volume", "protect", "--volume", "limited")
    A.run("volume", "rename", "limited", "renamed")
    A.run("volume", "create", "removed")
    A.run("volume", "remove", "removed", "--yes")
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "test", "-f", "key")
    A.run("ssh", "add-key", "docs", "key.pub")
    notes["secret"] = A.ask("node", "secret", "replace")["secret"]

    Path("a/deleted").write_text("deleted\n")
    A.sync()
    os.remove("a/deleted")
    with open("a/large", "r+b") as large:
        large.write(b"in place")
    A.sync()


def record() -> dict[str, Any]:
    A.start()
    B.start("--join", A.run("invite"))
    C.start("--join", A.run("invite"))
    notes: dict[str, Any] = {}
    record_0_1(notes)
    record_0_2(notes)
    events = A.run("volume", "watch", "--since", "start", "--once", "--json")
    notes["cursor"] = json.loads(events.splitlines()[-1])["cursor"]
    notes["etag"] = B.http("/v1/files/cell/keys/one?consistency=all&timeout=60s", notes["token"], b"value").headers["etag"]

    time.sleep(10)  # The notes must not list fields that only a busy node shows.
    notes["stored"] = describe_0_1()
    notes["stored 0.2"] = describe_0_2()
    notes["offered"] = sorted(list_offered(notes["token"]))
    for node in NODES:
        node.stop()
    return notes


def check_0_1(notes: dict[str, Any]) -> None:
    wait_for("files, tokens and policies are kept", describe_0_1, notes["stored"])
    answer = C.http("/v1/files/cell/keys/one", notes["docs"])
    expect("a stored token reads", (answer.status, answer.body), (200, b"value"))
    expect("a file keeps its ETag", answer.headers["etag"], notes["etag"])
    expect("a token keeps its path", C.http("/v1/files/cell/text", notes["docs"]).status, 403)
    expect("a revoked token stays revoked", C.http("/v1/files/cell/text", notes["revoked"]).status, 401)
    expect("an object is read by its id", C.http(f"/v1/objects/{notes['object']}", notes["token"]).body, OBJECT)
    events = A.run("volume", "watch", "--since", notes["cursor"], "--once", "--json")
    expect("a stored cursor continues", "keys/one" in events, True)

    Path("b/new").write_text("new\n")
    wait_for_file("c/new", b"new\n")


def count_connected_peers(node: Node) -> int:
    return sum(peer["state"] == "connected" for peer in node.ask("status")["peers"])


def check_0_2(notes: dict[str, Any]) -> None:
    # The unpacked voters are copies, and copies of all voters need a recovery.
    for node in NODES:
        wait_for("the voters meet", partial(count_connected_peers, node), 2)
    A.run("order", "--recover")
    wait_for("voters, limits and SSH keys are kept", describe_0_2, notes["stored 0.2"])
    expect("an ordered file is read under its lock", run("flock", "c/db/lock", "cat", "c/db/count"), "41\n")


def check_secret(notes: dict[str, Any]) -> None:
    newcomer = Node("d", 43914)
    newcomer.start("--secret", notes["secret"], "--join", f"127.0.0.1:{A.port}")
    wait_for_file("d/text", b"version 3\n")
    newcomer.stop()


def check(notes: dict[str, Any], is_newest: bool) -> None:
    for node in NODES:
        node.start()
    check_0_1(notes)
    if "stored 0.2" in notes:
        check_0_2(notes)
    if is_newest:
        required = select_required(notes["offered"])
        wait_for("no field, route or metric is gone", lambda: required - list_offered(notes["token"]), set())
    # This comes last, because `cellfs sync` would wait for the stopped newcomer.
    if "stored 0.2" in notes:
        check_secret(notes)
    for node in NODES:
        node.stop()

"""A cell with the features of release 0.3.0: an administrator, a writer, and a node that keeps backups.

It has stored settings, links, an adopted directory, a media volume, an unfinished SFTP upload, and open conflicts in a
git working tree and in SQLite databases.
"""

import hashlib
import os
import re
import signal
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path
from typing import Any

from .archive import numbered_lines
from .interfaces import list_command_fields
from .nodes import (
    CENTURY,
    HttpAnswer,
    Node,
    expect,
    program,
    run,
    wait_for,
    wait_for_file,
)

ADMIN = Node("admin", 23921)
WRITER = Node("writer", 23922)
VAULT = Node("vault", 23923)
NODES = [ADMIN, WRITER, VAULT]
SSH_PORT = 23924
JOURNAL_MODES = ["delete", "wal"]
# The photo is a large file only in a media volume.
PHOTO = numbered_lines(b"pixel", 30_000)
UPLOAD = numbered_lines(b"line", 30_000)
JSON_COMMANDS = [
    "config", "status", "conflicts", "token list", "node list", "node tickets", "share admin/offer",
    "volume convert --media --dry-run",
]


def git(node: Node, *words: str) -> str:
    return run("git", "--no-optional-locks", "-C", f"{node.name}/project", *words)


def commit(node: Node, name: str) -> None:
    Path(node.name, "project", name).write_text(f"{name}\n")
    git(node, "add", name)
    git(node, "commit", "-m", name)


def query(path: Path | str, statement: str) -> list[Any]:
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        return [row[0] for row in database.execute(statement)]


def prepare_sftp(command: str, *flags: str) -> list[str]:
    """Writes the file to upload, and returns the command line of the client."""
    Path("upload").write_bytes(UPLOAD)
    Path("batch").write_text(f"{command} upload /cell/upload\n")
    options = ["-F", "none", "-i", "sftp-key", "-o", "IdentityAgent=none", "-o", "UserKnownHostsFile=known-hosts"]
    return ["sftp", *options, *flags, "-P", str(SSH_PORT), "-b", "batch", "127.0.0.1"]


def open_link(node: Node, link: str, upload: bytes | None = None) -> HttpAnswer:
    return node.http(re.sub(r"^https?://[^/]+", "", link), upload=upload)


def sync() -> None:
    WRITER.sync()
    ADMIN.sync()


def list_uploads() -> Any:
    return ADMIN.ask("status").get("uploads", [])


def list_offered() -> set[str]:
    """Lists the settings and the fields of JSON. Leaves a new ticket and a new link behind."""
    ADMIN.run("invite")  # The recorded tickets may have expired.
    found = {f"setting {setting['key']}" for setting in ADMIN.ask("config")["settings"]}
    for line in JSON_COMMANDS:
        found |= list_command_fields(ADMIN, line)
    return found | list_command_fields(VAULT, "node backups")


def describe() -> dict[str, Any]:
    members = VAULT.ask("node", "list")["members"]
    tokens = ADMIN.ask("token", "list")["tokens"]
    found = {
        "roles": sorted([member["name"], member["state"], member["role"]] for member in members),
        "links": sorted([token["name"], token["path"], token["expires"], token["state"]] for token in tokens),
        "uploads": [[upload["path"], upload["token"], upload["bytes"]] for upload in list_uploads()],
        "period of backups": VAULT.ask("node", "backups")["period"],
    }
    for node in NODES:
        settings = [item for item in node.ask("config")["settings"] if item["key"] not in ("state", "join")]
        found[f"settings of {node.name}"] = {item["key"]: item["value"] for item in settings if item["origin"] != "default"}
    for node in [ADMIN, WRITER]:
        found[f"conflicts on {node.name}"] = sorted(
            [conflict["path"], [[copy["path"], copy["name"]] for copy in conflict["copies"]]]
            for conflict in node.ask("conflicts")["conflicts"]
        )
        found[f"repository on {node.name}"] = [git(node, "show-ref", "--head"), git(node, "status", "--porcelain")]
        found[f"rows on {node.name}"] = {path.name: query(path, "select * from t") for path in Path(node.name).glob("*.db")}
    return found


def record_nodes() -> None:
    for node in NODES:
        node.run("config", "set", f"listen=127.0.0.1:{node.port}", f"name={node.name}")
    proxies = ["trusted-proxy=192.0.2.1", "trusted-proxy=192.0.2.2"]
    ADMIN.run("config", "set", f"ssh-listen=127.0.0.1:{SSH_PORT}", "upload-rate=500K", *proxies)
    WRITER.run("config", "set", "keep=pinned", "cache-size=20G", "mdns=false")

    os.mkdir("admin")
    Path("admin/adopted").write_text("adopted\n")
    ADMIN.run("mount", "admin", "--adopt")
    ADMIN.run("volume", "retention", "--keep-all")
    WRITER.run("mount", "writer", "--join", ADMIN.run("invite", "--role", "writer"))
    VAULT.run("serve", "--backups", CENTURY, "--join", ADMIN.run("invite", "--role", "reader"))
    os.remove("admin/adopted")


def record_backup(notes: dict[str, Any]) -> None:
    ADMIN.run("volume", "create", "photos", "--media")
    ADMIN.run("mount", "photos", "--volume", "photos")
    Path("photos/old.JPG").write_bytes(PHOTO)
    ADMIN.sync("photos")

    # Only the backup has the thesis afterwards.
    Path("admin/thesis").write_text("thesis\n")
    sync()
    backups = VAULT.ask("node", "backups", "--now")["backups"]
    notes["backup"] = next(backup["name"] for backup in backups if backup["expires"] is None)
    ADMIN.run("volume", "purge", "admin/thesis", "--yes")


def record_links(notes: dict[str, Any]) -> None:
    os.mkdir("admin/inbox")
    for text in ["draft\n", "final\n"]:
        Path("admin/offer").write_text(text)
        sync()
    notes["draft"] = ADMIN.ask("log", "admin/offer")["log"][-1]["id"]
    notes["link"] = ADMIN.run("share", "admin/offer", "--name", "buyer", "--expires", "never")
    notes["inbox"] = ADMIN.run("share", "admin/inbox", "--name", "guest", "--expires", "never", "--upload", "100K")
    notes["revoked link"] = ADMIN.run("share", "admin/offer", "--name", "gone", "--expires", "never")
    notes["present only"] = ADMIN.run("token", "create", "present", "--present-only")
    ADMIN.run("token", "remove", "gone")
    expect("a link takes an upload", open_link(ADMIN, notes["inbox"] + "/first", b"1" * 60_000).status, 201)


def record_conflicts() -> None:
    os.mkdir("admin/project")
    git(ADMIN, "init", "-b", "main", "--template=")
    commit(ADMIN, "base")
    for mode in JOURNAL_MODES:
        query(f"admin/{mode}.db", f"pragma journal_mode={mode}")
        query(f"admin/{mode}.db", "create table t as select 'base'")
    sync()

    WRITER.run("node", "pause")
    for node in [WRITER, ADMIN]:
        commit(node, f"by-{node.name}")
        for mode in JOURNAL_MODES:
            query(f"{node.name}/{mode}.db", f"insert into t values ('{node.name}')")
        node.sync("--level", "1")
    WRITER.run("node", "resume")
    sync()
    wait_for("there are conflicts", lambda: [len(node.ask("conflicts")["conflicts"]) for node in [ADMIN, WRITER]], [3, 3])


def record_upload() -> None:
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "test", "-f", "sftp-key")
    ADMIN.run("token", "create", "uploader", "--rights", "write")
    ADMIN.run("ssh", "add-key", "uploader", "sftp-key.pub")
    Path("known-hosts").write_text(f"[127.0.0.1]:{SSH_PORT} {ADMIN.run('ssh', 'host-key')}\n")
    Path("admin/upload").write_text("old\n")
    sync()

    command = prepare_sftp("put", "-l", "200", "-B", "16384")
    client = subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True)
    wait_for("the upload has begun", lambda: any(upload["bytes"] > 100_000 for upload in list_uploads()), True)
    os.killpg(client.pid, signal.SIGKILL)
    client.wait()
    wait_for("the upload is interrupted", lambda: [upload["open"] for upload in list_uploads()], [False])


def record() -> dict[str, Any]:
    notes: dict[str, Any] = {}
    record_nodes()
    record_backup(notes)
    record_links(notes)
    record_conflicts()
    record_upload()
    sync()
    notes["stored"] = describe()
    notes["offered"] = sorted(list_offered())

    # The link of `list_offered` lasts only a week.
    lasting = [link[0] for link in notes["stored"]["links"]]
    for token in ADMIN.ask("token", "list")["tokens"]:
        if token["name"] not in lasting:
            ADMIN.run("token", "remove", token["name"])
    for node in NODES:
        node.stop()
    return notes


def check_links(notes: dict[str, Any]) -> None:
    for node in NODES:
        expect(f"a link gives its file on {node.name}", open_link(node, notes["link"]).body, b"final\n")
    expect("a revoked link stays revoked", open_link(WRITER, notes["revoked link"]).status, 403)
    routes = ["/v1/files/cell/offer", f"/v1/files/cell/offer?at={notes['draft']}"]
    statuses = [WRITER.http(route, notes["present only"]).status for route in routes]
    expect("a token for the present hides the past", statuses, [200, 403])

    expect("a link counts earlier uploads", open_link(ADMIN, notes["inbox"] + "/second", b"2" * 60_000).status, 413)
    expect("a link takes an upload", open_link(ADMIN, notes["inbox"] + "/third", b"3").status, 201)
    wait_for_file("writer/inbox/third", b"3")


def check_files() -> None:
    expect("an unfinished upload leaves the old version", Path("writer/upload").read_text(), "old\n")
    run(*prepare_sftp("reput"))
    wait_for_file("writer/upload", UPLOAD)

    ADMIN.run("mount", "admin", "--adopt")
    expect("a second adoption brings no deleted file back", os.path.exists("admin/adopted"), False)

    WRITER.run("mount", "photos", "--volume", "photos")
    wait_for_file("photos/old.JPG", PHOTO)
    Path("photos/new.jpg").write_bytes(PHOTO[1:])
    WRITER.sync("photos")
    expect("old and new photos are large files", WRITER.ask("info", "photos")["large_files"], 2)


def check_conflicts() -> None:
    for conflict in ADMIN.ask("conflicts")["conflicts"]:
        if "command" in conflict:
            run("sh", "-c", conflict["command"])
        else:
            ADMIN.run("resolve", f"admin/{conflict['path']}", "--take", "writer")
    sync()
    wait_for("the conflicts are settled", lambda: WRITER.ask("conflicts")["conflicts"], [])

    git(WRITER, "fsck", "--strict")
    subjects = set(git(WRITER, "log", "--format=%s").split())
    expect("the branch gets the commits of both nodes", {"by-admin", "by-writer"} - subjects, set())
    for mode in JOURNAL_MODES:
        expect("a database gets the chosen rows", query(f"writer/{mode}.db", "select * from t"), ["base", "writer"])


def hash_backup(name: str) -> dict[Path, str]:
    files = [path for path in Path("svault/backups", name).rglob("*") if path.is_file()]
    # The node appends to the pack of chunks that it shares with the backup.
    files = [path for path in files if "chunks" not in path.parts]
    expect("the backup has files", bool(files), True)
    return {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def is_latest_backup_complete() -> bool:
    backups = VAULT.ask("node", "backups")["backups"]
    return bool(max(backups, key=lambda backup: (backup["time"], backup["name"]))["complete"])


def check_backups(notes: dict[str, Any]) -> None:
    VAULT.run("node", "scrub")
    backups = {backup["name"]: backup for backup in VAULT.ask("node", "backups", "--now")["backups"]}
    expect("all backups are intact", [name for name, backup in backups.items() if backup["damaged"]], [])
    expect("the backup is kept", notes["backup"] in backups, True)
    # The stored backups are old, so the node makes another at its start, even while changes are on their way to it.
    expect("the stored backup is complete", backups[notes["backup"]]["complete"], True)
    wait_for("the latest backup is complete", is_latest_backup_complete, True)

    path = backups[notes["backup"]]["path"]
    run(program(), "volume", "export", "exported", "--volume", "photos", "--state", path)
    expect("the backup exports a photo", Path("exported/old.JPG").read_bytes(), PHOTO)
    rescued = Node("rescued", 23925)
    run("cp", "-RL", path, "srescued")
    rescued.run("mount", "rescued", "--listen", f"127.0.0.1:{rescued.port}")
    wait_for_file("rescued/thesis", b"thesis\n")
    expect("only the backup has a purged file", os.path.exists("admin/thesis"), False)
    rescued.stop()


def check(notes: dict[str, Any], is_newest: bool) -> None:
    # An unfinished upload expires a week after the modification time of its file, and no setting changes that.
    for path in Path("sadmin/volumes/cell/uploads").iterdir():
        path.touch()
    backup = hash_backup(notes["backup"])
    # The nodes get no flags, so that their addresses come from the stored settings.
    ADMIN.run("mount", "admin")
    WRITER.run("mount", "writer")
    VAULT.run("serve")
    sync()
    wait_for("roles, settings, links and conflicts are kept", describe, notes["stored"])
    if is_newest:
        wait_for("no setting or field is gone", lambda: set(notes["offered"]) - list_offered(), set())

    check_links(notes)
    check_files()
    check_conflicts()
    Path("writer/new").write_text("new\n")
    wait_for_file("admin/new", b"new\n")
    expect("a writer cannot invite", WRITER.attempt("invite").returncode, 5)
    check_backups(notes)
    expect("the stored backup is unchanged", hash_backup(notes["backup"]), backup)
    for node in NODES:
        node.stop()

"""A cell of two nodes with every kind of file, with merges, a conflict and git refs. One node was killed."""

import hashlib
import json
import os
import random
import stat
from pathlib import Path
from typing import Any

from .archive import squares
from .nodes import Node, expect, run, wait_for, wait_for_file

A = Node("a", 43901)
B = Node("b", 43902)
OBJECT = b"z" * 5_000_000


def describe_entry(path: Path) -> str:
    status = path.lstat()
    content = "-"
    links = 0
    if stat.S_ISLNK(status.st_mode):
        content = os.fsencode(os.readlink(path)).hex()
    elif stat.S_ISREG(status.st_mode):
        content = hashlib.sha256(path.read_bytes()).hexdigest()
        links = status.st_nlink
    modified = 0 if stat.S_ISDIR(status.st_mode) else status.st_mtime_ns
    names = sorted(os.listxattr(path, follow_symlinks=False))
    attributes = ";".join(f"{name}={os.getxattr(path, name, follow_symlinks=False).hex()}" for name in names)
    return f"{oct(status.st_mode)} {status.st_uid} {status.st_gid} {modified} {links} {content} {attributes}"


def describe_folder(node: Node) -> set[str]:
    """Returns a line for each entry, which starts with the path in hexadecimal."""
    paths = Path(node.name).rglob("*")
    return {f"{bytes(path.relative_to(node.name)).hex()} {describe_entry(path)}" for path in paths}


def url(node: Node, *flags: str) -> str:
    return node.run("volume", "url", *flags).splitlines()[-1]


def list_refs() -> list[str]:
    return [line for line in run("git", "ls-remote", url(A)).splitlines() if "HEAD" not in line]


def clone_at(node: Node, directory: str, commit: str) -> None:
    """Makes the clone that a user has kept since `commit` was the tip of the default branch."""
    run("git", "clone", url(node), directory)
    run("git", "-C", directory, "reset", "--hard", commit)


def fast_forward(directory: str, node: Node) -> None:
    run("git", "-C", directory, "pull", "--ff-only", url(node), "main")


def replace_in(path: str, old: str, new: str) -> None:
    Path(path).write_text(Path(path).read_text().replace(old, new))


def push_file(repository: str, name: str, *destination: str) -> None:
    Path(repository, name).write_text(f"{name}\n")
    run("git", "-C", repository, "add", name)
    run("git", "-C", repository, "commit", "-m", name)
    run("git", "-C", repository, "push", *destination)


def write_entries() -> None:
    choices = random.Random(7)
    for directory in range(30):
        os.makedirs(f"a/tree/d{directory}/sub")
        for file in range(10):
            Path(f"a/tree/d{directory}/sub/f{file}.txt").write_text(f"{directory} {file}\n" * choices.randint(1, 80))
    os.makedirs("a/nested/.git")
    contents = {
        "bin": choices.randbytes(20_000) * 10,
        "large": squares(600_000),
        "hole": b"",
        'tabs\tand "quotes" é 日本': b"name\n",
        os.fsdecode(b"latin-\xe9"): b"x\n",
        "nested/.git/HEAD": b"ref: refs/heads/main\n",
        ".gitattributes": b"*.json merge=json\n*.iso filter=lfs diff=lfs merge=lfs -text\nkeep/* keep=archive\n",
        "c.json": b'{\n  "a": 1,\n  "b": 2\n}\n',
        "text": b"".join(b"%d\n" % number for number in range(60)),
    }
    for name, content in contents.items():
        Path("a", name).write_bytes(content)

    os.truncate("a/hole", 1_000_000)
    os.symlink("tree/d1", "a/link")
    os.link("a/bin", "a/bin.hard")
    os.mkfifo("a/fifo")
    os.mkdir("a/empty")
    os.chmod("a/empty", 0o2770)
    os.setxattr("a/bin", "user.note", b"kept")
    os.chown("a/tree/d2", 1000, 1000)
    os.utime("a/tree/d3/sub/f1.txt", (1, 3 * 86400))
    run("setfacl", "-m", "u:1000:rw", "a/text")


def edit_apart() -> None:
    B.stop()
    replace_in("a/text", "\n5\n", "\nfive\n")
    replace_in("a/c.json", "1", "10")
    Path("a/same").write_text("A\n")
    os.rename("a/tree/d4", "a/moved")
    os.remove("a/tree/d5/sub/f1.txt")
    A.stop()

    B.start()
    replace_in("b/text", "\n50\n", "\nfifty\n")
    replace_in("b/c.json", "2", "20")
    Path("b/same").write_text("B\n")
    replace_in("b/tree/d4/sub/f1.txt", "4", "four")
    replace_in("b/tree/d5/sub/f1.txt", "5", "five")
    A.start()


def converge() -> None:
    B.sync()
    A.sync()
    wait_for("both folders are equal", lambda: describe_folder(A) ^ describe_folder(B), set())


def write_durably(path: str, text: str) -> None:
    Path(path).write_text(text)
    run("sync", path)


def record() -> None:
    A.start()
    B.start("--join", A.run("invite"))
    write_entries()
    converge()
    edit_apart()
    converge()

    run("git", "clone", url(B, "--write"), "clone")
    run("git", "-C", "clone", "tag", "-a", "v1", "-m", "v1")
    push_file("clone", "pushed", "origin", "HEAD:main", "HEAD:refs/heads/side", "v1")
    run("git", "init", "-b", "main", "other")
    push_file("other", "f", url(A, "--write", "--volume", "other"), "main")
    Path("id").write_text(A.run("object", "add", "-", stdin=OBJECT) + "\n")
    A.run("node", "tags", "--set", "archive")
    A.run("copies", "pin", "a/large")
    converge()

    Path("manifest").write_text("\n".join(sorted(describe_folder(A))) + "\n")
    Path("refs").write_text("\n".join(list_refs()) + "\n")
    Path("log.json").write_text(A.run("log", "--json"))
    Path("conflicts.json").write_text(A.run("conflicts", "--json"))

    # Node a stops in order, and node b dies with a write that only its journal has.
    write_durably("b/last", "last words\n")
    A.stop()
    write_durably("b/journal", "journal only\n")
    B.kill()


def without_new_fields(new: Any, old: Any) -> Any:
    if isinstance(new, dict) and isinstance(old, dict):
        return {key: without_new_fields(value, old[key]) for key, value in new.items() if key in old}
    if isinstance(new, list) and isinstance(old, list) and len(new) == len(old):
        return list(map(without_new_fields, new, old))
    return new


def check_entries(node: Node) -> None:
    # The two last writes came after the manifest.
    later = {b"last".hex(), b"journal".hex()}
    found = {line for line in describe_folder(node) if line.split()[0] not in later}
    recorded = set(Path("manifest").read_text().splitlines())
    expect(f"{node.name} has the recorded entries", sorted(found - recorded), sorted(recorded - found))


def check_history() -> None:
    recorded = Path("refs").read_text().splitlines()
    main = next(line for line in recorded if line.endswith("refs/heads/main"))
    others = [line for line in list_refs() if not line.endswith("refs/heads/main")]
    expect("the refs are kept", others, [line for line in recorded if line != main])
    clone_at(A, "clone", main.split()[0])
    other = url(A, "--volume", "other")
    expect("the second volume has its branch", "refs/heads/main" in run("git", "ls-remote", other), True)

    commits = json.loads(Path("log.json").read_text())["log"]
    shown = {commit["id"]: commit for commit in A.ask("log", "-n", "1000")["log"]}
    expect("the log is kept", without_new_fields([shown.get(commit["id"]) for commit in commits], commits), commits)


def work_alone(node: Node, line: str, word: str) -> None:
    replace_in(f"{node.name}/text", f"\n{line}\n", f"\n{word}\n")
    node.sync("--level", "1")


def check() -> None:
    # Each node runs alone at first, so that it cannot fetch what it has lost.
    A.start()
    check_entries(A)
    check_history()
    conflicts = json.loads(Path("conflicts.json").read_text())
    expect("the conflict is kept", without_new_fields(A.ask("conflicts"), conflicts), conflicts)
    A.run("object", "get", Path("id").read_text().strip(), "object")
    expect("an object is read by its id", Path("object").read_bytes(), OBJECT)
    work_alone(A, "10", "ten")
    fast_forward("clone", A)
    A.stop()

    B.start()
    expect("a killed node keeps a write", Path("b/last").read_text(), "last words\n")
    expect("a killed node replays its journal", Path("b/journal").read_text(), "journal only\n")
    check_entries(B)
    work_alone(B, "40", "forty")
    run("git", "clone", url(B), "clone-of-b")

    A.start()
    converge()
    words = [word for word in Path("a/text").read_text().split() if word.isalpha()]
    expect("the work of both nodes is merged", words, ["five", "ten", "forty", "fifty"])
    expect("the unsent write arrives", Path("a/journal").read_text(), "journal only\n")
    fast_forward("clone", B)
    fast_forward("clone-of-b", A)
    expect("a clone gets the merged text", Path("clone/text").read_text(), Path("a/text").read_text())

    push_file("clone", "pushed-later", url(A, "--write"), "HEAD:main")
    wait_for_file("b/pushed-later", b"pushed-later\n")
    A.stop()
    B.stop()
    for repository in Path().glob("s?/volumes/*/git"):
        run("git", "-C", repository, "fsck", "--strict", "--no-dangling")

"""Sends seeded requests on two connections to a node and to OpenSSH's server, and compares the answers and the trees.

Usage: differential.py FIRST-SEED COUNT. The requests avoid the differences that docs/programs/ssh.md lists.
"""

import os
import random
import sys
import time

from sftp_client import (
    APPEND,
    CREATE,
    DIRECTORY,
    EXCLUSIVE,
    LINK,
    OK,
    READ,
    TRUNCATE,
    WRITE,
    Session,
    attributes,
    string,
)

REQUESTS = 60
# No path or link leads further up than this.
DEPTH = "/up" * 12
NAMES = ["a", "a", "a", "b", "b", "d", "d", "l"]
OPEN_FLAGS = [
    READ, WRITE, READ | WRITE, WRITE | CREATE, WRITE | CREATE | TRUNCATE, READ | WRITE | CREATE | TRUNCATE,
    WRITE | CREATE | EXCLUSIVE, WRITE | CREATE | APPEND, READ | WRITE | APPEND, WRITE | TRUNCATE,
]  # fmt: skip
NODE = ["ssh", "-F", os.path.expanduser("~/config"), "-o", "ControlPath=~/master", "-s", "node", "sftp"]


class Server:
    """One of the two servers, with its directory for a sequence."""

    def __init__(self, command, top):
        self.command = command
        self.top = top
        self.sessions = [Session(command), Session(command)]
        # The handles of each connection, in the order of their opens.
        self.handles = [[], []]

    def path(self, text):
        return f"{self.top}{DEPTH}/{text}"

    def disconnect(self, connection):
        self.sessions[connection].disconnect()
        self.sessions[connection] = Session(self.command)
        self.handles[connection] = []

    def run(self, connection, name, *arguments):
        session = self.sessions[connection]
        handles = self.handles[connection]
        match name, arguments:
            case "disconnect", ():
                return self.disconnect(connection)
            case "open", (path, flags, mode):
                answer = session.open(self.path(path), flags, mode)
                handles += [] if isinstance(answer, int) else [(answer, flags)]
                return answer if isinstance(answer, int) else "handle"
            case "close", (index,):
                return session.close(handles.pop(index)[0])
            case "write", (index, at, seed, count):
                return session.write(handles[index][0], at, random.Random(seed).randbytes(count))
            case "read", (index, at, count):
                return session.read(handles[index][0], at, count)
            case (("fstat" | "fsync"), (index,)):
                return session.ask(name, string(handles[index][0]))
            case "fsetstat", (index, asked):
                return session.ask(name, string(handles[index][0]), attributes(**asked))
            case (("setstat" | "mkdir"), (path, asked)):
                return session.ask(name, string(self.path(path)), attributes(**asked))
            case "symlink", (target, path):
                return session.ask(name, string(target), string(self.path(path)))
            case "list", (path,):
                return session.list(self.path(path))
            case (("realpath" | "readlink"), (path,)):
                answer = session.ask(name, string(self.path(path)))
                return answer if isinstance(answer, int) else answer[0][0].removeprefix(self.top.encode())
        return session.ask(name, *(string(self.path(path)) for path in arguments))

    def read_tree(self, below=""):
        """Returns the tree as a client sees it."""
        session = self.sessions[0]
        tree = {}
        for name, (mode, _) in session.list(self.top + below):
            path = f"{below}/{name.decode()}"
            if mode & 0o170000 == DIRECTORY:
                tree |= {path: (mode, None)} | self.read_tree(path)
            elif mode & 0o170000 == LINK:
                tree[path] = (mode, session.ask("readlink", string(self.top + path))[0][0])
            else:
                tree[path] = (mode, session.fetch(self.top + path))
        return tree


def read_disk(top):
    tree = {}
    for directory, directories, files in os.walk(top):
        for path in (f"{directory}/{name}" for name in directories + files):
            if os.path.islink(path):
                content = os.readlink(path).encode()
            elif os.path.isdir(path):
                content = None
            else:
                with open(path, "rb") as file:
                    content = file.read()
            tree[path.removeprefix(top)] = (os.lstat(path).st_mode, content)
    return tree


def choose_path(rng):
    parts = [rng.choice(NAMES) for _ in range(rng.choice([1, 1, 1, 2, 2, 3]))]
    if len(parts) > 1 and rng.random() < 0.7:
        parts[0] = rng.choice(["d", "d", "l"])
    if rng.random() < 0.1:
        parts.insert(rng.randrange(1, len(parts) + 1), rng.choice([".", ".."]))
    return "/".join(parts) + ("/" if rng.random() < 0.08 else "")


def choose_target(rng, source, reference):
    """Returns the new path of a rename. Kernels differ in which error comes first if a slash follows a file, and one
    of the paths lies below the other."""
    while True:
        target = choose_path(rng)
        above, below = sorted((os.path.realpath(reference.path(path)) + "/" for path in (source, target)), key=len)
        if "/" not in (source[-1], target[-1]) or above == below or not below.startswith(above):
            return target


def choose_request(rng, handles, reference):
    """Returns a request for a connection that has these handles."""
    path = choose_path(rng)
    size = rng.choice([0, 1, 7, 300, 70_000, 200_000])
    asked = rng.choice([{"size": size}, {"mode": rng.choice([0o700, 0o750, 0o755])}])
    if handles and rng.random() < 0.5:
        index = rng.randrange(len(handles))
        requests = [("close", index), ("fstat", index), ("fsync", index), ("fsetstat", index, asked)]
        requests += [("write", index, size, rng.random(), rng.choice([1, 20, 150_000]))] * 4
        requests += [("read", index, size, rng.choice([5, 30_000]))] * 2 * (handles[index][1] & READ)
        return rng.choice(requests)
    flags = rng.choice(OPEN_FLAGS)
    if flags == READ and os.path.isdir(reference.path(path)):
        flags = WRITE
    return rng.choice(
        [("open", path, flags, rng.choice([0o600, 0o644, 0o777]))] * 8
        + [(name, path) for name in ["stat", "lstat", "list", "readlink", "remove", "rmdir"]]
        + [("mkdir", path, {"mode": 0o750}), ("mkdir", "d", {}), ("setstat", path, asked), ("disconnect",)]
        + [(name, path, choose_target(rng, path, reference)) for name in ["rename", "posix-rename", "posix-rename"]]
        + [("symlink", choose_path(rng), path), ("symlink", rng.choice(["d", "d/d", "a"]), "l")]
        + [("realpath", path)] * os.path.exists(reference.path(path))
    )


def run_sequence(seed):
    rng = random.Random(seed)
    folder = f"{os.environ['FOLDER']}/{seed}"
    disk = os.path.realpath(f"reference/{seed}")
    for top in (folder, disk):
        os.makedirs(top + DEPTH)
    node = Server(NODE, f"/cell/{seed}")
    reference = Server(["/usr/lib/openssh/sftp-server"], disk)
    trace = []
    successes = 0
    for _ in range(REQUESTS):
        connection = rng.randrange(2)
        request = choose_request(rng, reference.handles[connection], reference)
        answer, expected = (server.run(connection, *request) for server in (node, reference))
        trace.append(f"{connection} {request}: {str(expected)[:80]}")
        assert answer == expected, "\n".join([f"seed {seed}", *trace, f"the node answers {str(answer)[:200]}"])
        successes += expected == OK or not isinstance(expected, int)

    trace = "\n".join([f"seed {seed}", *trace])
    for server in (node, reference):
        server.disconnect(1)
        server.disconnect(0)
    tree = read_disk(disk)
    assert node.read_tree() == tree, f"{trace}\nthe trees differ over SFTP"
    # The folder gets an unfinished upload once a client has resumed and closed it.
    for path, (mode, content) in tree.items():
        if content is not None and mode & 0o170000 != LINK:
            assert node.sessions[0].close(node.sessions[0].open(node.top + path, READ | WRITE)) == OK, trace
    deadline = time.monotonic() + 60
    while read_disk(folder) != tree:
        assert time.monotonic() < deadline, f"{trace}\nthe folder differs"
        time.sleep(0.05)
    for session in node.sessions + reference.sessions:
        session.disconnect()
    return successes


if __name__ == "__main__":
    os.umask(0o022)
    first, count = map(int, sys.argv[1:])
    succeeded = sum(run_sequence(seed) for seed in range(first, first + count))
    print(f"{count} sequences agree; {succeeded} of {count * REQUESTS} requests succeeded")
    assert succeeded > count * REQUESTS // 4

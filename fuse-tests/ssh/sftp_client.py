"""A client of SFTP version 3 that sends single requests, and returns the answers as plain values."""

import os
import struct
import subprocess

READ, WRITE, APPEND, CREATE, TRUNCATE, EXCLUSIVE = (1 << bit for bit in range(6))
OK, END_OF_FILE, MISSING, DENIED, FAILURE, MALFORMED = range(6)
KINDS = {
    "open": 3, "close": 4, "read": 5, "write": 6, "lstat": 7, "fstat": 8, "setstat": 9, "fsetstat": 10, "opendir": 11,
    "readdir": 12, "remove": 13, "mkdir": 14, "rmdir": 15, "realpath": 16, "stat": 17, "rename": 18, "readlink": 19,
    "symlink": 20,
}  # fmt: skip
DIRECTORY, LINK = 0o040000, 0o120000


def string(value):
    data = value.encode() if isinstance(value, str) else value
    return struct.pack(">I", len(data)) + data


def attributes(size=None, mode=None):
    flags = (size is not None) | (mode is not None) << 2
    parts = [struct.pack(">I", flags)]
    parts += [] if size is None else [struct.pack(">Q", size)]
    parts += [] if mode is None else [struct.pack(">I", mode)]
    return b"".join(parts)


class Packet:
    def __init__(self, data):
        self.data = data

    def take(self, count):
        taken, self.data = self.data[:count], self.data[count:]
        return taken

    def number(self, count=4):
        return int.from_bytes(self.take(count), "big")

    def string(self):
        return self.take(self.number())

    def attributes(self):
        """Returns the mode and the size. That of a directory depends on the file system."""
        flags = self.number()
        size = self.number(8) if flags & 1 else None
        self.take(8 if flags & 2 else 0)
        mode = self.number() if flags & 4 else 0
        self.take(8 if flags & 8 else 0)
        return mode, None if mode & 0o170000 == DIRECTORY else size


class Session:
    """One connection. An answer is a status code, bytes, a list of entries, or a mode with a size."""

    def __init__(self, command=None):
        command = command or ["ssh", "-F", os.path.expanduser("~/config"), "-s", "node", "sftp"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.exchange(struct.pack(">BI", 1, 3))

    def exchange(self, request):
        self.process.stdin.write(string(request))
        self.process.stdin.flush()
        (length,) = struct.unpack(">I", self.process.stdout.read(4))
        return Packet(self.process.stdout.read(length))

    def ask(self, name, *fields):
        head = struct.pack(">BI", KINDS.get(name, 200), 0) + (b"" if name in KINDS else string(name + "@openssh.com"))
        answer = self.exchange(head + b"".join(fields))
        kind = answer.number(1)
        answer.number()
        if kind == 101:
            return answer.number()
        if kind in (102, 103):
            return answer.string()
        if kind == 104:
            return [(answer.string(), answer.string(), answer.attributes())[::2] for _ in range(answer.number())]
        if kind == 105:
            return answer.attributes()
        return struct.unpack(f">{len(answer.data) // 8}Q", answer.data)

    def disconnect(self):
        """Ends the session without closing its files."""
        self.process.stdin.close()
        self.process.stdout.close()
        self.process.wait()

    def open(self, path, flags, mode=0o644):
        return self.ask("open", string(path), struct.pack(">I", flags), attributes(mode=mode))

    def write(self, handle, at, data):
        return self.ask("write", string(handle), struct.pack(">Q", at), string(data))

    def read(self, handle, at, count):
        return self.ask("read", string(handle), struct.pack(">QI", at, count))

    def close(self, handle):
        return self.ask("close", string(handle))

    def size(self, path):
        answer = self.ask("stat", string(path))
        return None if answer == MISSING else answer[1]

    def list(self, path):
        handle = self.ask("opendir", string(path))
        if isinstance(handle, int):
            return handle
        entries = []
        while isinstance(page := self.ask("readdir", string(handle)), list):
            entries += [entry for entry in page if entry[0] not in (b".", b"..")]
        self.close(handle)
        return sorted(entries)

    def fetch(self, path):
        handle = self.open(path, READ)
        data = b""
        while isinstance(piece := self.read(handle, len(data), 100_000), bytes):
            data += piece
        assert (piece, self.close(handle)) == (END_OF_FILE, OK), path
        return data

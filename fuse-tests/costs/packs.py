"""Builds git packs that no git would write, and pushes them."""

import hashlib
import re
import struct
import zlib

KINDS = {"commit": 1, "tree": 2, "blob": 3, "tag": 4}
REF_DELTA = 7
FILE, TREE, LINK = b"100644", b"40000", b"120000"
PERSON = b"A <a@example.invalid> 1700000000 +0000"
NO_ID = "0" * 40
PUSH = {"Content-Type": "application/x-git-receive-pack-request"}
FETCH = {"Content-Type": "application/x-git-upload-pack-request"}


def pkt_line(data):
    return b"%04x" % (len(data) + 4) + data


def varint(number):
    out = b""
    while number >= 0x80:
        out += bytes([number & 0x7F | 0x80])
        number >>= 7
    return out + bytes([number])


def entry_header(kind, size):
    rest = varint(size >> 4) if size >> 4 else b""
    return bytes([bool(rest) << 7 | kind << 4 | size & 15]) + rest


def hash_object(kind, size, pieces):
    digest = hashlib.sha1(b"%s %d\0" % (kind.encode(), size))
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest()


def copy_delta(base_size, times, end=b""):
    """Returns a delta that repeats its whole base, and appends a few bytes."""
    copy = b"\xf0" + base_size.to_bytes(3, "little")
    insertion = bytes([len(end)]) + end if end else b""
    return varint(base_size) + varint(base_size * times + len(end)) + copy * times + insertion


class Pack:
    def __init__(self):
        self.entries = {}

    def add(self, kind, *pieces):
        size = sum(map(len, pieces))
        deflate = zlib.compressobj(1)
        stream = b"".join(map(deflate.compress, pieces)) + deflate.flush()
        name = hash_object(kind, size, pieces)
        self.entries[name] = entry_header(KINDS[kind], size) + stream
        return name

    def add_delta(self, name, base, delta):
        self.entries[name] = entry_header(REF_DELTA, len(delta)) + bytes.fromhex(base) + zlib.compress(delta)
        return name

    def repeat(self, kind, base, content, times, end=b""):
        """Adds an object as a delta that repeats the object `base`, which has `content`."""
        name = hash_object(kind, len(content) * times + len(end), [content] * times + [end])
        return self.add_delta(name, base, copy_delta(len(content), times, end))

    def tree(self, entries):
        """Takes a mode and an id for each name."""
        order = sorted(entries, key=lambda name: name + b"/" * (entries[name][0] == TREE))
        rows = [b"%s %s\0%s" % (entries[name][0], name, bytes.fromhex(entries[name][1])) for name in order]
        return self.add("tree", b"".join(rows))

    def files(self, files):
        return self.tree({name: (FILE, self.add("blob", content)) for name, content in files.items()})

    def commit(self, tree, parents=(), message=(b"costly\n",)):
        links = "".join(f"parent {parent}\n" for parent in parents)
        return self.add(
            "commit", f"tree {tree}\n{links}".encode(), b"author %s\ncommitter %s\n\n" % (PERSON, PERSON), *message
        )

    def tag(self, target, kind, message=(b"costly\n",)):
        return self.add("tag", f"object {target}\ntype {kind}\ntag t\n".encode(), b"tagger %s\n\n" % PERSON, *message)

    def encode(self):
        data = b"PACK" + struct.pack(">II", 2, len(self.entries)) + b"".join(self.entries.values())
        return data + hashlib.sha1(data).digest()

    def encode_index(self):
        offsets = {}
        offset = 12
        for name, entry in self.entries.items():
            offsets[name] = offset
            offset += len(entry)
        names = sorted(offsets)
        counts = [sum(int(name[:2], 16) <= first for name in names) for first in range(256)]
        tables = [
            b"\xfftOc" + struct.pack(">257I", 2, *counts),
            *map(bytes.fromhex, names),
            *(struct.pack(">I", zlib.crc32(self.entries[name])) for name in names),
            *(struct.pack(">I", offsets[name]) for name in names),
            self.encode()[-20:],
        ]
        return b"".join(tables) + hashlib.sha1(b"".join(tables)).digest()


def find_main(node, service="git-upload-pack"):
    listed = node.request("GET", f"/cell.git/info/refs?service={service}").expect(200).body
    found = re.search(rb"([0-9a-f]{40}) refs/heads/main", listed)
    return found[1].decode() if found else NO_ID


def encode_push(node, pack, refs):
    main = find_main(node, "git-receive-pack")
    lines = [f"{main if name == 'refs/heads/main' else NO_ID} {new} {name}".encode() for name, new in refs.items()]
    lines[0] += b"\0report-status side-band-64k"
    return b"".join(map(pkt_line, lines)) + b"0000" + pack.encode()


def push(node, pack, refs):
    return node.request("POST", "/cell.git/git-receive-pack", encode_push(node, pack, refs), PUSH)

"""Costly requests to the HTTP API, to git-lfs and over SFTP."""

import json
import os
import struct
import subprocess
import sys
from pathlib import Path

from nodes import KIB, MIB, Case, at_once, wait_until

sys.path.append(str(Path(__file__).parent.parent / "ssh"))
import sftp_client as sftp

BATCH = "/v1/batch/cell"
FILES = "/v1/files/cell/"
LFS = "/cell.git/info/lfs/"
LFS_TYPE = {"Content-Type": "application/vnd.git-lfs+json"}
FORM_TYPE = {"Content-Type": "multipart/form-data; boundary=b"}
FORM_FILE = b'--b\r\nContent-Disposition: form-data; name="f"; filename="f"\r\n\r\nx\r\n--b--\r\n'
FORM_FIELD = b'--b\r\nContent-Disposition: form-data; name="f"\r\n\r\nx\r\n'


def answers(method, target, build, status, text="", headers=None):
    """Returns the action of a case with one request, whose body `build` returns."""
    return lambda node: node.request(method, target, build(), headers).expect(status, text)


def batch(changes):
    return json.dumps({"changes": list(changes)}).encode()


def write_change(path, size=1, field="text"):
    return {"op": "write", "path": path, field: "a" * size}


def send_batches(count, size, field="text"):
    """A refusal for the sake of the other batches ends with them."""

    def action(node):
        body = batch([write_change("long", size, field)])
        for answer in at_once(count, lambda _: node.request("POST", BATCH, body)):
            assert answer.status in (200, 429), answer
        node.request("POST", BATCH, body).expect(200)

    return action


def stall_batches(node):
    body = b'{"changes": [{"op": "write", "path": "a", "text": "' + b"a" * (MIB - KIB)
    node.abandon([node.begin("POST", BATCH, body, {"Content-Length": MIB}) for _ in range(480)])


def copy_often(times, status):
    def action(node):
        node.request("POST", BATCH, batch(write_change(f"tree/{n}") for n in range(1000))).expect(200)
        copies = ({"op": "copy", "path": "tree", "to": f"copy{n}"} for n in range(times))
        node.request("POST", BATCH, batch(copies)).expect(status)

    return action


def stall_downloads(size):
    def action(node):
        node.write("file", os.urandom(size))
        node.abandon([node.begin("GET", FILES + "file") for _ in range(400)])

    return action


def stall_uploads(node):
    body = bytes(300 * KIB)
    node.abandon([node.begin("PUT", f"{FILES}f{n}", body, {"Content-Length": MIB}) for n in range(400)])


def crowd(method, target, build=bytes, headers=None):
    """Returns the action that sends a cheap request on almost all connections that the node admits."""

    def action(node):
        node.request("POST", BATCH, batch(write_change(f"wide/{n}") for n in range(1000))).expect(200)
        body = build()
        connections = [node.begin(method, target.format(n), body, headers) for n in range(480)]
        for connection in connections:
            assert connection.recv(12)[9:] in (b"200", b"201", b"429")
        node.abandon(connections)

    return action


def list_often(node):
    node.request("POST", BATCH, batch(write_change(f"wide/{n:0200}") for n in range(5000))).expect(200)
    node.request("GET", FILES + "?recursive&limit=999999999999").expect(413)
    node.abandon([node.begin("GET", FILES + "?recursive&limit=10000") for _ in range(300)])


def upload_below_a_huge_threshold(node):
    node.write(".gitattributes", b"* large=2GiB\n")
    pieces = [bytes(MIB)] * 600
    node.request("PUT", FILES + "huge", pieces, {"Content-Length": 600 * MIB}).expect(201)
    assert (node.folder / "huge").stat().st_size == 600 * MIB


def lfs_batch(count):
    objects = [{"oid": f"{n:064x}", "size": 1} for n in range(count)]
    return json.dumps({"operation": "download", "objects": objects}).encode()


def repeat_lfs_headers(node):
    """The answer repeats the host and the credentials for each object."""
    body = lfs_batch(1000).replace(b"download", b"upload")
    headers = LFS_TYPE | {"Authorization": f"Bearer {' ' * 60_000}{node.token}"}
    node.abandon([node.begin("POST", LFS + "objects/batch", body, headers) for _ in range(16)])


def lock_long_paths(node):
    for number in range(200):
        body = json.dumps({"path": f"{number}/" + "a/" * 2000 + "f"})
        node.request("POST", LFS + "locks", body, LFS_TYPE).expect(201)
    node.request("POST", LFS + "locks", json.dumps({"path": "a" * 5000}), LFS_TYPE).expect(422)
    node.abandon([node.begin("GET", LFS + "locks?limit=999999999") for _ in range(100)])


def open_sftp(node):
    key = node.state.parent / "key"
    if not key.exists():
        subprocess.run(["ssh-keygen", "-q", "-N", "", "-t", "ed25519", "-f", key], check=True)
        node.cli("token", "create", "writer", "--rights", "write", "--volume", "cell")
        node.cli("ssh", "add-key", "writer", f"{key}.pub")
    port = json.loads(node.cli("status", "--json"))["ssh_listen"].rsplit(":", 1)[1]
    known = node.state.parent / "known_hosts"
    known.write_text(f"[127.0.0.1]:{port} {node.cli('ssh', 'host-key')}")
    options = ["-F", "none", "-o", f"UserKnownHostsFile={known}", "-o", "IdentityAgent=none", "-i", key, "-p", port]
    return sftp.Session(["ssh", *options, "-s", "git@127.0.0.1", "sftp"])


def send_a_long_packet(node):
    session = open_sftp(node)
    session.process.stdin.write(struct.pack(">IB", 0xFFFF_FFFF, 6))
    session.process.stdin.flush()
    wait_until(lambda: session.process.poll() is not None)


def open_many_files(node):
    node.write("file", os.urandom(4 * MIB))
    node.request("POST", BATCH, batch({"op": "copy", "path": "file", "to": f"{n}"} for n in range(300))).expect(200)
    session = open_sftp(node)
    handles = [session.open(f"cell/{n}", sftp.READ) for n in range(300)]
    assert handles[0] != sftp.FAILURE and handles[-1] == sftp.FAILURE
    for handle in handles:
        assert handle == sftp.FAILURE or 0 < len(session.read(handle, 0, 0xFFFF_FFFF)) <= 256 * KIB
    session.disconnect()


def write_far_away(node):
    session = open_sftp(node)
    handle = session.open("cell/sparse", sftp.WRITE | sftp.CREATE)
    assert session.write(handle, 1 << 62, b"x") == sftp.FAILURE
    assert session.ask("fsetstat", sftp.string(handle), sftp.attributes(size=1 << 62)) == sftp.FAILURE
    session.disconnect()


def follow_links(node):
    os.symlink("loop/" * 800, node.folder / "loop")
    node.commit()
    session = open_sftp(node)
    for path in ["cell/loop", "cell/" + "../cell/" * 30_000 + "none", "cell/" + "a/" * 100_000]:
        assert isinstance(session.ask("stat", sftp.string(path)), int)
    session.disconnect()


DEEP = "a/" * 2000
SIGNED = {"X-Hub-Signature-256": "sha256=" + "0" * 64}

CASES = [
    Case("batch_of_the_greatest_length", send_batches(1, 64 * MIB - KIB)),
    Case("batches_of_the_greatest_length", send_batches(4, 64 * MIB - KIB)),
    Case("batches_in_base64", send_batches(4, 64 * MIB - KIB, "base64")),
    Case("batches_that_fit", send_batches(4, 30 * MIB)),
    Case("batches_that_stall", stall_batches),
    Case("batch_too_long", answers("POST", BATCH, lambda: b" " * (64 * MIB + 1), 413)),
    Case("batch_nested", answers("POST", BATCH, lambda: b"[" * MIB, 400)),
    Case("batch_in_utf16", answers("POST", BATCH, lambda: ("[0]," * MIB).encode("utf-16"), 400, "UTF-8")),
    Case("batch_in_gzip", answers("POST", BATCH, lambda: b"x", 415, headers={"Content-Encoding": "gzip"})),
    Case(
        "batch_with_most_changes",
        answers("POST", BATCH, lambda: batch(map(write_change, map(str, range(10_000)))), 200),
    ),
    Case("batch_with_more_changes", answers("POST", BATCH, lambda: batch([write_change("a")] * 10_001), 413)),
    Case(
        "batch_with_deep_paths",
        answers("POST", BATCH, lambda: batch(write_change(f"{n}/{DEEP}f") for n in range(250)), 413),
        True,
    ),
    Case("batch_with_many_copies", copy_often(5000, 413)),
    Case("batch_with_copies_that_fit", copy_often(87, 200)),
    Case("file_with_the_deepest_path", answers("PUT", f"{FILES}{DEEP}f", lambda: b"x", 201)),
    Case("file_with_a_deeper_path", answers("PUT", f"{FILES}{DEEP * 7}f", lambda: b"x", 414)),
    Case("file_below_a_huge_threshold", upload_below_a_huge_threshold),
    Case(
        "form_with_many_fields",
        answers("PUT", FILES + "f", lambda: FORM_FIELD * 100_000 + FORM_FILE, 201, headers=FORM_TYPE),
    ),
    Case(
        "form_with_a_long_preamble",
        answers("PUT", FILES + "f", lambda: b"\r\n-" * 10 * MIB + b"\r\n" + FORM_FILE, 201, headers=FORM_TYPE),
    ),
    Case(
        "form_with_a_long_head",
        answers("PUT", FILES + "f", lambda: b"--b\r\nA: " + b"a" * 30 * MIB, 400, headers=FORM_TYPE),
    ),
    Case("many_ranges", answers("GET", FILES + "readme", bytes, 200, "hello", {"Range": "bytes=" + "0-," * 20_000})),
    Case("many_tags", answers("GET", FILES + "readme", bytes, 412, headers={"If-Match": "," * 60_000})),
    Case("long_head", answers("GET", FILES + "readme", bytes, 431, headers={"A": "a" * 200_000})),
    Case("long_revision", answers("GET", FILES + "readme?at=" + "main~1" * 5000, bytes, 400)),
    Case(
        "webhook_of_the_greatest_length",
        answers("POST", "/v1/hooks/cell", lambda: b"payload=" + b"%" * 24 * MIB, 403, headers=SIGNED),
    ),
    Case("webhook_too_long", answers("POST", "/v1/hooks/cell", lambda: bytes(26 * MIB), 413, headers=SIGNED)),
    Case("object_beyond_the_memory", answers("POST", "/v1/objects", lambda: [bytes(MIB)] * 600, 201)),
    Case("downloads_of_a_small_file", stall_downloads(4 * MIB), True),
    Case("downloads_of_a_large_file", stall_downloads(32 * MIB)),
    Case("uploads_that_stall", stall_uploads),
    Case("listings", list_often),
    Case("crowd_of_writes", crowd("PUT", FILES + "new/{}", lambda: b"x")),
    Case("crowd_of_objects", crowd("POST", "/v1/objects", lambda: b"x")),
    Case("crowd_of_status_requests", crowd("GET", "/v1/status")),
    Case("crowd_of_metrics_requests", crowd("GET", "/metrics")),
    Case("crowd_of_event_streams", crowd("GET", "/v1/events")),
    Case("crowd_of_ref_listings", crowd("GET", "/cell.git/info/refs?service=git-upload-pack")),
    Case("crowd_of_push_listings", crowd("GET", "/cell.git/info/refs?service=git-receive-pack")),
    Case("crowd_of_lfs_batches", crowd("POST", LFS + "objects/batch", lambda: lfs_batch(100), LFS_TYPE)),
    Case(
        "lfs_batch_with_most_objects",
        answers("POST", LFS + "objects/batch", lambda: lfs_batch(1000), 200, headers=LFS_TYPE),
    ),
    Case(
        "lfs_batch_with_more_objects",
        answers("POST", LFS + "objects/batch", lambda: lfs_batch(1001), 413, headers=LFS_TYPE),
    ),
    Case("lfs_batch_too_long", answers("POST", LFS + "objects/batch", lambda: b" " * 2 * MIB, 413, headers=LFS_TYPE)),
    Case(
        "lfs_batch_nested",
        answers("POST", LFS + "objects/batch", lambda: b'{"a":' + b"[" * 1_000_000, 400, headers=LFS_TYPE),
    ),
    Case("lfs_batches_with_long_credentials", repeat_lfs_headers),
    Case("lfs_locks", lock_long_paths),
    Case("sftp_long_packet", send_a_long_packet),
    Case("sftp_many_handles", open_many_files),
    Case("sftp_far_offsets", write_far_away),
    Case("sftp_long_paths", follow_links),
]

"""Programs for the tests in system.rs. Usage: system_calls.py FUNCTION DIR..."""

import errno
import mmap
import os
import resource
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MIB = 1 << 20
NOBODY = 65534
OPEN_FILES = 300


def wait_until(condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def error_of(call, *args):
    try:
        call(*args)
    except OSError as error:
        return error.errno
    return None


def write_many_open_files(folder):
    flags = os.O_CREAT | os.O_RDWR
    files = [os.open(folder / str(n), flags) for n in range(OPEN_FILES)]
    for offset in (140_000, 0):
        for n, fd in enumerate(files):
            os.pwrite(fd, b"%03d" % n, offset)
    os.fsync(files[0])
    read_many_files(folder)


def read_many_files(folder):
    for n in range(OPEN_FILES):
        content = (folder / str(n)).read_bytes()
        assert content[:3] == content[140_000:] == b"%03d" % n, n


def sync_without_descriptors(folder, state):
    node = int((state / "lock").read_text())
    fd = os.open(folder / "synced", os.O_CREAT | os.O_WRONLY)
    limit = resource.prlimit(node, resource.RLIMIT_NOFILE)
    assert limit[0] == limit[1], limit
    resource.prlimit(node, resource.RLIMIT_NOFILE, (3, limit[1]))
    os.write(fd, b"during")
    os.fsync(fd)
    resource.prlimit(node, resource.RLIMIT_NOFILE, limit)
    os.write(fd, b" after")
    os.fsync(fd)


def append_through_both(*folders):
    def lines(writer):
        return [f"{writer} {n:0300}\n" for n in range(300)]

    def append(writer):
        for line in lines(writer):
            with open(folders[writer] / "log", "a") as log:
                log.write(line)

    def read(folder):
        return sorted((folder / "log").read_text().splitlines(True))

    with ThreadPoolExecutor() as pool:
        list(pool.map(append, (0, 1)))
    wait_until(lambda: all(read(f) == lines(0) + lines(1) for f in folders))


def store_into_mapping(folder):
    def is_committed(content):
        committed = folder / ".cellfs/at/main/db"
        return committed.exists() and committed.read_bytes().startswith(content)

    with open(folder / "db", "r+b") as file:
        mapping = mmap.mmap(file.fileno(), 0)
    # After a load, tmpfs maps the page writable, and no store changes a time.
    assert mapping[:1] == b"."
    mapping[:5] = b"first"
    wait_until(lambda: is_committed(b"first"))
    mapping[:5] = b"final"
    mapping.close()
    wait_until(lambda: is_committed(b"final"))


def write_into_reservation(folder, disk):
    fd = os.open(folder / "db", os.O_CREAT | os.O_RDWR)
    assert error_of(os.posix_fallocate, fd, 0, 1024 * MIB) == errno.ENOSPC
    assert os.fstat(fd).st_size == 0
    os.posix_fallocate(fd, 0, 8 * MIB)
    os.close(fd)
    committed = folder / ".cellfs/at/main/db"
    wait_until(lambda: committed.exists() and committed.stat().st_size == 8 * MIB)
    fd = os.open(folder / "db", os.O_RDWR)
    assert error_of((disk / "filler").write_bytes, bytes(64 * MIB)) == errno.ENOSPC
    assert os.write(fd, b"x" * 8 * MIB) == 8 * MIB
    (disk / "filler").unlink()


def zero_ranges(folder):
    for flag in ("--punch-hole", "--zero-range"):
        path = folder / flag
        path.write_bytes(b"x" * 3 * MIB)
        subprocess.check_call(["fallocate", flag, "-o5", "-l2MiB", path])
        assert path.read_bytes() == b"x" * 5 + bytes(2 * MIB) + b"x" * (MIB - 5)


def write_set_id_files(folder):
    os.chdir(folder)
    for name in ("small", "large"):
        os.chmod(name, 0o6777)
        with open(name, "rb") as reader:
            subprocess.check_call(f"echo more >>{name}", shell=True, user=NOBODY)
            # stat(1) asks for the mode alone, which the kernel has cached.
            assert subprocess.check_output(["stat", "-c%a", name]) == b"777\n"
            assert reader.read().endswith(b"more\n")


def access_times(folder, noatime):
    def is_updated(path, action):
        os.utime(path, (1000, 2000))
        action(path)
        return path.stat().st_atime != 1000

    def read_quietly(path):
        fd = os.open(path, os.O_RDONLY | os.O_NOATIME)
        os.read(fd, 1)
        os.close(fd)

    reads = {"small": Path.read_bytes, "large": Path.read_bytes, "dir": os.listdir}
    for name, read in reads.items():
        path = folder / name
        read(path)
        assert is_updated(path, read), name
        first = path.stat().st_atime_ns
        read(path)
        assert path.stat().st_atime_ns == first, name
        assert not is_updated(noatime / name, read), name
    assert not is_updated(folder / "small", read_quietly)
    assert not is_updated(folder / "small", lambda path: path.open().close())


def interrupt_waits(folder):
    path = folder / "film"
    # A wait that runs to its end fails with EIO, or succeeds in the case of open.
    calls = "truncate(path, ctypes.c_long(5000000))", "open(path, os.O_RDWR)"
    for call in calls:
        program = f"""
import ctypes, os, signal
signal.signal(signal.SIGTERM, lambda *_: None)
path, libc = {bytes(path)}, ctypes.CDLL(None, use_errno=True)
print(flush=True)
os._exit(ctypes.get_errno() if libc.{call} < 0 else 0)
"""
        child = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)
        child.stdout.readline()
        while child.poll() is None:
            child.send_signal(signal.SIGTERM)
            time.sleep(0.05)
        assert child.returncode == errno.EINTR, (call, child.returncode)


def replace_content(folder):
    with open(folder / "replaced", "w+") as file:
        file.write("new")


globals()[sys.argv[1]](*map(Path, sys.argv[2:]))

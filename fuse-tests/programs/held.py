"""Works in a folder with many kinds of files open until standard input ends. Then prints the
number of rounds and the duration of the slowest round in milliseconds."""
# The files must stay open until the process ends.
# ruff: noqa: SIM115
import fcntl
import mmap
import os
import select
import sys
import time

os.chdir(sys.argv[1])
log = open("log", "a")
large = open("large", "r+b")
pages = mmap.mmap(large.fileno(), 0)
behind = open("behind", "r+b")
gone = open("gone", "w+b")
gone.write(b"gone" * 100_000)
gone.flush()
os.unlink("gone")
locked = open("locked", "w")
fcntl.flock(locked, fcntl.LOCK_EX)
listing = os.scandir("many")
names = [next(listing).name for _ in range(100)]
numbers = {name: os.stat(name).st_ino for name in ["log", "large", "many"]}
os.mkdir("work")
os.chdir("work")

n, slowest = 0, 0
while not select.select([sys.stdin], [], [], 0)[0]:
    began = time.monotonic()
    log.write(f"line {n}\n")
    log.flush()
    at = n % 10_000 * 100
    pages[at : at + 10] = b"%010d" % n
    large.seek(2_000_000 + at)
    large.write(b"%010d" % n)
    large.flush()
    behind.seek(at)
    behind.write(b"%010d" % n)
    behind.flush()
    name = f"f{n % 20}"
    with open("new", "w") as new:
        new.write(str(n))
    os.rename("new", name)
    with open(name) as old:
        assert old.read() == str(n), name
    if n % 3 == 0:
        os.unlink(name)
        assert not os.path.exists(name), name
    if n % 50 == 0:
        os.fsync(log.fileno())
    n += 1
    slowest = max(slowest, time.monotonic() - began)
    time.sleep(0.001)

gone.seek(0)
assert gone.read() == b"gone" * 100_000
names += [e.name for e in listing]
assert sorted(names) == sorted(f"entry{i}" for i in range(1200)), len(names)
os.chdir("..")
for name, number in numbers.items():
    assert os.stat(name).st_ino == number, name
log.close()
with open("log") as told:
    assert told.read() == "".join(f"line {i}\n" for i in range(n)), "the log"
other = os.open("locked", os.O_RDWR)
try:
    fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    raise AssertionError("the lock is gone")
except BlockingIOError:
    pass
print(n, round(slowest * 1000))

"""Writes a file without a rest, in the way that the first argument names, until it is killed.

`pwrite` and `store` put a rising number at the start of the file and then at its end. `grow` and `append` add numbered
lines. `sqlite` moves amounts between the rows of a table, and never gives up its lock."""
import itertools
import mmap
import os
import sqlite3
import sys

way, path = sys.argv[1:]
numbers = (b"%015d\n" % n for n in itertools.count(1))
if way == "sqlite":
    database = sqlite3.connect(path, isolation_level=None)
    database.executescript("pragma locking_mode = exclusive; pragma synchronous = off; pragma wal_autocheckpoint = 50")
    for n in itertools.count():
        database.executescript(
            f"begin; update t set n = n + 1 where rowid = {1 + n * 37 % 1000};"
            f"update t set n = n - 1 where rowid = {1001 + n * 91 % 1000}; commit"
        )

file = os.open(path, os.O_WRONLY | os.O_APPEND if way == "append" else os.O_RDWR)
end = os.lseek(file, 0, os.SEEK_END) - 16
if way == "store":
    mapping = mmap.mmap(file, 0)
    for number in numbers:
        mapping[:16] = number
        mapping[end:] = number
elif way == "pwrite":
    for number in numbers:
        os.pwrite(file, number, 0)
        os.pwrite(file, number, end)
else:
    for number in numbers:
        os.write(file, number)

"""Upgrades a copy of a stored node on a disk that another program has filled."""

import os
import shutil
from contextlib import chdir
from pathlib import Path

from .files import A, check_entries
from .nodes import attempt, expect, run


def check() -> None:
    os.makedirs("full/sa")
    run("mount", "-t", "tmpfs", "-o", "size=64m,mode=0700", "none", "full/sa")
    run("cp", "-a", "sa/.", "full/sa")
    shutil.copy("manifest", "full")
    with chdir("full"):
        attempt("cp", "/dev/zero", "sa/filler")
        expect("the disk is full", shutil.disk_usage("sa").free, 0)

        # A node that has held no room back cannot convert its files.
        if not Path("sa/reserve").exists():
            refusal = A.attempt("serve", "--listen", f"127.0.0.1:{A.port}").stderr.decode()
            expect(f"the node asks for room: {refusal}", "nothing is lost; free 1 MiB" in refusal, True)
            os.truncate("sa/filler", os.path.getsize("sa/filler") - 2**20)
        A.start()
        check_entries(A)
        expect("no file counts as damaged", Path("sa/damaged").exists(), False)
        os.remove("sa/filler")
        A.stop()

#!/usr/bin/env python3
"""Opens the stored state of a release with a program, and fails unless all of it is there. Needs root and FUSE."""

import argparse
import json
import os
import sys
from pathlib import Path

from stored import archive, features, files, full_disk, interfaces, named, nodes, roles


def check_cells(release: str) -> None:
    os.chdir("files")
    full_disk.check()
    files.check()
    # Earlier releases list spellings that are gone.
    is_newest = release == archive.find_newest()

    # The first release had none of the further features.
    if release != "first":
        os.chdir("../features")
        notes = json.loads(Path("features.json").read_text())
        if is_newest:
            nodes.expect("every command and flag is accepted", interfaces.find_refused(notes["commands"]), [])
        features.check(notes, is_newest)
        if "0.3" in notes:
            roles.check(notes["0.3"], is_newest)

    if os.path.exists("../named"):
        os.chdir("../named")
        named.check(json.loads(Path("named.json").read_text()))

    damage = [path.read_text() for path in Path("..").glob("*/s*/damaged")]
    nodes.expect("no node takes a file of the release for damaged", damage, [])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the cellfs program to check")
    parser.add_argument("release", help=f"the name of an archive in {archive.DIRECTORY}, without {archive.SUFFIX}")
    arguments = parser.parse_args()
    nodes.isolate(arguments.program)

    archive.unpack(arguments.release)
    try:
        check_cells(arguments.release)
    except Exception:
        for log in sorted(Path().glob("s*/log")):
            print(f"---- {log}", *log.read_text(errors="replace").splitlines()[-20:], sep="\n", file=sys.stderr)
        raise


if __name__ == "__main__":
    main()

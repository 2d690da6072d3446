#!/usr/bin/env python3
"""Stores the state of a new release in states/VERSION.tar.zst, beside this script.

The program builds four small cells of throwaway nodes on a loopback of their own. The archive holds their state
directories, what they showed, and the program's commands, flags and fields. Needs root, FUSE, git, zstd, setfacl and
OpenSSH's client.
"""

import argparse
import json
import os
import shutil
import sys
from contextlib import chdir
from pathlib import Path

from stored import archive, features, files, interfaces, named, nodes, roles

NOTES = [
    "files/manifest", "files/refs", "files/log.json", "files/conflicts.json", "files/id", "files/version",
    "features/features.json", "features/sftp-key", "features/known-hosts", "features/admin/adopted", "named/named.json",
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the cellfs program of the release")
    nodes.isolate(parser.parse_args().program)

    version = nodes.run(nodes.program(), "version")
    release = version.split()[1]
    if archive.path_of(release).exists():
        sys.exit(f"{archive.path_of(release)} exists already. The state of a release never changes.")
    # A node writes the path of its program into git hooks, and the archive must not name a home directory.
    os.environ["CELLFS_STORED_PROGRAM"] = shutil.copy(nodes.program(), os.path.abspath("cellfs"))

    os.mkdir("files")
    with chdir("files"):
        Path("version").write_text(version)
        files.record()
    os.mkdir("features")
    with chdir("features"):
        notes = features.record()
        notes["0.3"] = roles.record()
        notes["commands"] = list(interfaces.list_commands([]))
        Path("features.json").write_text(json.dumps(notes, indent=0) + "\n")
    os.mkdir("named")
    with chdir("named"):
        Path("named.json").write_text(json.dumps(named.record(), indent=0) + "\n")

    states = [key.parent for key in sorted(Path().glob("*/s*/node.key"))] + [Path("named", named.STATE_OF_ANN)]
    # A reserve is noise, and only its length matters.
    for reserve in (state / "reserve" for state in states):
        if reserve.exists():
            reserve.write_bytes(bytes(reserve.stat().st_size))
    archive.pack(release, NOTES + [str(state) for state in states])
    print(f"Stored {archive.path_of(release)}. Add a test for it to fuse-tests/upgrade/releases.rs.")


if __name__ == "__main__":
    main()

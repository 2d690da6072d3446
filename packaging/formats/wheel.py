"""wheel.py CONTENTS OUT: builds a wheel that holds the program and no Python code."""

import base64
import hashlib
import os
import stat
import sys
import time
import zipfile
from pathlib import Path


def record_line(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest())
    return f"{name},sha256={digest.rstrip(b'=').decode()},{len(content)}\n"


def main() -> None:
    contents, out = map(Path, sys.argv[1:])
    version = os.environ["VERSION"]
    program = contents / "bin/cellfs"
    glibc = os.environ["GLIBC"].replace(".", "_")
    if not glibc:
        sys.exit("A manylinux wheel needs a program that is linked against glibc.")
    tag = f"py3-none-manylinux_{glibc}_{os.environ['ARCH']}"
    data, info = f"cellfs-{version}.data", f"cellfs-{version}.dist-info"

    files = {f"{data}/scripts/cellfs": program.read_bytes()}
    for path in sorted((contents / "share").rglob("*")):
        if path.is_file():
            files[f"{data}/data/{path.relative_to(contents)}"] = path.read_bytes()
    files[f"{info}/METADATA"] = (
        "Metadata-Version: 2.1\n"
        "Name: cellfs\n"
        f"Version: {version}\n"
        "Summary: Replicated file system whose history is git\n"
        "Author: The cellfs developers\n"
        "License: MIT OR Apache-2.0\n"
        f"\n{Path(__file__).with_name('description').read_text()}"
    ).encode()
    files[f"{info}/WHEEL"] = (
        f"Wheel-Version: 1.0\nGenerator: cellfs\nRoot-Is-Purelib: false\nTag: {tag}\n"
    ).encode()
    record = "".join(record_line(name, content) for name, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    date = time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"]))[:6]
    with zipfile.ZipFile(out / f"cellfs-{version}-{tag}.whl", "w") as wheel:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name, date)
            mode = 0o755 if name.startswith(f"{data}/scripts/") else 0o644
            entry.external_attr = (stat.S_IFREG | mode) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED)


if __name__ == "__main__":
    main()

"""The archive of a release: a tar file that zstd compresses against generated content.

The large files of the cells would make up nine tenths of an archive. The functions below generate them again, so the
archive only refers to them. zstd restores every byte and verifies a checksum.
"""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

DIRECTORY = Path(__file__).resolve().parent.parent / "states"
SUFFIX = ".tar.zst"


def squares(count: int) -> bytes:
    return b"".join(b"%d\n" % (number * number) for number in range(count))


def numbered_lines(word: bytes, count: int) -> bytes:
    return b"".join(b"%s %d\n" % (word, number) for number in range(count))


@contextmanager
def zstd_command() -> Iterator[str]:
    with tempfile.NamedTemporaryFile() as reference:
        # Every stored archive depends on these bytes, so they must never change.
        reference.write(squares(600_000) + numbered_lines(b"pixel", 30_000) + numbered_lines(b"line", 30_000))
        reference.flush()
        yield f"zstd --quiet --long=27 --patch-from={reference.name}"


def path_of(release: str) -> Path:
    return DIRECTORY / (release + SUFFIX)


def find_newest() -> str:
    names = [path.name.removesuffix(SUFFIX) for path in DIRECTORY.glob(f"[0-9]*{SUFFIX}")]
    return max(names, key=lambda name: [int(part) for part in name.split(".")])


def pack(release: str, members: list[str]) -> None:
    """Archives these paths of the working directory, without logs and sockets."""
    with zstd_command() as zstd, tempfile.NamedTemporaryFile() as tar:
        options = ["--format=posix", "--pax-option=delete=atime,delete=ctime", "--numeric-owner", "--sort=name"]
        logs = ["--exclude=*/s*/log", "--exclude=*/lib/cellfs-cells/*/log"]
        excluded = ["--anchored", "--no-wildcards-match-slash", *logs, "--warning=no-file-ignored"]
        subprocess.run(["tar", *options, *excluded, "-cf", tar.name, *members], check=True)
        packed = subprocess.run([*zstd.split(), "-19", "--stdout", tar.name], check=True, capture_output=True)
    path_of(release).write_bytes(packed.stdout)


def unpack(release: str) -> None:
    """Extracts an archive into the working directory."""
    with zstd_command() as zstd:
        options = ["--numeric-owner", "--warning=no-timestamp", "--use-compress-program", zstd]
        subprocess.run(["tar", *options, "-xf", path_of(release)], check=True)

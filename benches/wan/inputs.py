"""Makes the files that the benchmark replicates. Every tool and every run gets the same content."""

import random
import tarfile
from collections.abc import Iterator
from pathlib import Path

MB = 10**6
# The content of each file, by the path in the folder.
Files = dict[str, bytes]


def load_sources(archive: Path) -> Files:
    """Returns 2,000 files of Django's source archive: the package without translations, the docs, then tests."""
    with tarfile.open(archive) as tar:
        files = {member.name.split("/", 1)[1]: file.read() for member in tar if member.isfile() and (file := tar.extractfile(member))}
    names = [name for name in sorted(files) if name.startswith(("django/", "docs/")) and "LC_MESSAGES" not in name]
    names += [name for name in sorted(files) if name.startswith("tests/") and name.endswith(".py")]
    return {name: files[name] for name in names[:2000]}


def select_python(sources: Files) -> Files:
    return {name: content for name, content in sources.items() if name.endswith(".py")}


def generate_edits(sources: Files, count: int) -> Iterator[tuple[str, bytes]]:
    """Yields the name and new content for each edit. An edit inserts a line into one of 50 files."""
    rng = random.Random(1)
    names = rng.sample([name for name, content in select_python(sources).items() if len(content) > 2000], 50)
    files = {name: sources[name].splitlines(keepends=True) for name in names}
    for number in range(count):
        name = rng.choice(names)
        files[name].insert(rng.randrange(len(files[name])), b"# edit %d\n" % number)
        yield name, b"".join(files[name])


def make_log(sources: Files, size: int, seed: int) -> bytes:
    """Returns a web server's access log of at least `size` bytes."""
    rng, paths, log = random.Random(seed), list(sources)[:300], bytearray()
    second = seed * MB
    while len(log) < size:
        client = f"10.0.{rng.randrange(4)}.{rng.randrange(250)}"
        date = f"01/Mar/2026:{second // 3600 % 24:02}:{second // 60 % 60:02}:{second % 60:02} +0000"
        log += f'{client} - - [{date}] "GET /{rng.choice(paths)} HTTP/1.1" 200 {rng.randrange(90000)} "-" "Mozilla/5.0"\n'.encode()
        second += 1
    return bytes(log)


def make_random(name: str, size: int) -> bytes:
    """Returns content that does not compress, and that differs for each name."""
    return random.Random(name).randbytes(size)


def make_photos(count: int = 30) -> Files:
    return {f"photos/{number}.jpg": make_random(f"photo {number}", MB) for number in range(count)}


def generate_mixed_files(total: int) -> Iterator[tuple[str, bytes]]:
    """Yields `total` random bytes: a tenth in files of 20 kB, three tenths in files of 1 MB, the rest in files of 30 MB."""
    for tenths, size in (1, 20_000), (3, MB), (6, 30 * MB):
        share = total * tenths // 10
        for number, start in enumerate(range(0, share, size)):
            name = f"mixed/{size}/{number // 100}/{number}"
            yield name, make_random(name, min(size, share - start))

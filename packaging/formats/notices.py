"""Prints the licenses of the crates that a build of the program uses. Equal texts appear once."""

import json
import os
import subprocess
from collections import defaultdict
from pathlib import Path

LICENSE_FILES = ("license", "licence", "copying", "copyright", "notice")


def run_cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], text=True)


def main() -> None:
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], text=True)
    target = os.environ.get("TARGET") or host.strip()
    tree = run_cargo(
        "tree", "--edges=normal", "--prefix=none", "--format={p}", f"--target={target}"
    )
    used = {tuple(line.split()[:2]) for line in tree.splitlines()}
    metadata = run_cargo(
        "metadata", "--format-version=1", f"--filter-platform={target}"
    )

    crates_by_text: dict[str, list[str]] = defaultdict(list)
    for crate in json.loads(metadata)["packages"]:
        name, version = crate["name"], crate["version"]
        if crate["source"] is None or (name, f"v{version}") not in used:
            continue
        print(f"{name} {version}: {crate['license']}")
        for path in sorted(Path(crate["manifest_path"]).parent.iterdir()):
            if path.is_file() and path.name.lower().startswith(LICENSE_FILES):
                text = path.read_text(errors="replace").strip()
                crates_by_text[text].append(f"{name} {version}")
    print("\nThis software is based in part on the work of the Independent JPEG Group.")
    for text, crates in crates_by_text.items():
        print(f"\n==== {', '.join(crates)}\n\n{text}")


if __name__ == "__main__":
    main()

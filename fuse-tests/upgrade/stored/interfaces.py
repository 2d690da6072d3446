"""Lists what a program offers to scripts: commands, flags, and the fields of JSON."""

import json
import re
from collections.abc import Iterator
from typing import Any

from .nodes import Node, attempt, program, run

# The names of disk formats change freely, and the behaviour of this flag becomes the default.
NOT_PROMISED = ("json version: .disk.", "volume retention --amend")


def select_required(items: list[str]) -> set[str]:
    return {item for item in items if not item.startswith(NOT_PROMISED)}


def list_fields(value: Any, path: str) -> Iterator[str]:
    if isinstance(value, dict):
        for key, inner in value.items():
            yield f"{path}.{key}"
            yield from list_fields(inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from list_fields(inner, f"{path}[]")


def list_command_fields(node: Node, line: str) -> set[str]:
    """Lists the fields that a command prints with --json. Some commands print them and fail, such as `doctor`."""
    words = [*line.split(), "--json"]
    done = attempt(program(), *words) if line == "version" else node.attempt(*words)
    return set(list_fields(json.loads(done.stdout or "{}"), f"json {line}: "))


def list_flags(help_text: str) -> list[str]:
    return re.findall(r"^\s+(?:-\w, )?(--[a-z-]+)", help_text, re.MULTILINE)


def list_commands(words: list[str]) -> Iterator[str]:
    """Lists a command and all commands below it, each alone and with each of its flags."""
    text = run(program(), *words, "--help")
    yield " ".join(words)
    for flag in list_flags(text):
        yield " ".join([*words, flag])

    listed = text.split("Options:")[0] if not words or "Commands:" in text else ""
    names = re.findall(r"^  ([a-z][a-z-]+)  ", listed, re.MULTILINE)
    names += " ".join(re.findall(r"^Also: (.*)", listed, re.MULTILINE)).replace(",", "").split()
    for name in names:
        if name != "help":
            yield from list_commands([*words, name])


def find_refused(lines: list[str]) -> list[str]:
    """Returns the lines of an earlier `list_commands` that this program refuses."""
    shown: dict[str, list[str]] = {}
    refused = []
    for line in sorted(select_required(lines)):
        command, dashes, name = line.partition("--")
        if dashes + name in shown.get(command.strip(), []):
            continue

        # A flag may be missing from the help and still work.
        done = attempt(program(), *line.split(), "--help")
        if re.search(b"unexpected argument|unrecognized subcommand", done.stderr):
            refused.append(line)
        elif not dashes:
            shown[line] = list_flags(done.stdout.decode())
    return refused

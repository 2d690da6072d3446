"""Lists the costly cases, or runs one against nodes that `costs.rs` has started.

Usage: run.py list quick|TABLE, or run.py NAME STATE FOLDER [STATE FOLDER].
"""

import sys

import api_cases
import git_cases
import stored_cases
import web_cases
from nodes import Node

TABLES = {"api": api_cases.CASES, "web": web_cases.CASES, "git": git_cases.CASES, "stored": stored_cases.CASES}
CASES = {case.name: case for table in TABLES.values() for case in table}


def main(name, *words):
    if name == "list":
        for case in TABLES.get(words[0], CASES.values()):
            if case.is_quick == (words[0] == "quick"):
                print(case.name, case.nodes)
        return

    nodes = [Node(*pair) for pair in zip(words[::2], words[1::2], strict=True)]
    CASES[name].action(*nodes)
    for node in nodes:
        node.check_health()


if __name__ == "__main__":
    main(*sys.argv[1:])

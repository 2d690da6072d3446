#!/usr/bin/env python3
"""Compares cellfs with Syncthing 2 and rsync on slow links. Needs root, iproute2, nftables and curl.

Link a has a round trip of 100 ms and 20 Mbit/s. Link b has 600 ms and 5 Mbit/s, and loses 2 % of
the packets. Link c is link a, up and down for 10 s in turn. Link e has 400 ms and 160 Mbit/s.
No traffic leaves the machine. docs/dev/benchmarks.md describes the method.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from wan import inputs, report
from wan.rows import DEFAULT_ROWS, DISTURBED_JOIN, UNDISTURBED_JOIN, Row
from wan.sandbox import MeasurementError, Sandbox, enter_private_namespaces
from wan.tools import TOOLS
from wan.trial import Figures, Trial, TrialSettings

ROWS = {row.name: row for row in (*DEFAULT_ROWS, DISTURBED_JOIN)}


def parse_arguments() -> argparse.Namespace:
    rows = "\n".join(f"  {row.name:15}{row.profile.name:8}{row.title}" for row in ROWS.values())
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"rows:\n{rows}", formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="the cellfs program")
    parser.add_argument("--rows", help="comma-separated rows to run (all but `kills`)")
    parser.add_argument("--tools", default=",".join(TOOLS), help="comma-separated tools to run (%(default)s)")
    parser.add_argument("--sources", type=Path, help="the archive from `pip download --no-deps --no-binary django django==5.1.4`")
    parser.add_argument("--syncthing", default="syncthing", help="the Syncthing 2 program (%(default)s)")
    parser.add_argument("--scale", type=float, default=1, help="factor for the 1 GB and the 10,000 commits of `kills` (1)")
    parser.add_argument("--limit", type=float, default=3600, help="seconds after which a measurement fails (3600)")
    parser.add_argument("--dir", type=Path, help="keeps logs and results; runs with the same directory, also side by side, fill one table")
    parser.add_argument("--table", action="store_true", help="only print the results in --dir")
    args = parser.parse_args()
    args.rows = args.rows.split(",") if args.rows else [row.name for row in DEFAULT_ROWS]
    args.tools = args.tools.split(",")
    if unknown := set(args.rows) - set(ROWS):
        parser.error(f"there is no row {min(unknown)}; --help lists the rows")
    if unknown := set(args.tools) - set(TOOLS):
        parser.error(f"there is no tool {min(unknown)}; the tools are {', '.join(TOOLS)}")
    if not args.scale > 0:
        parser.error("--scale must be above 0")
    if args.table:
        if not args.dir or not (args.dir / report.RESULTS_FILE).exists():
            parser.error("--table needs a --dir with results")
    elif not args.sources or not args.sources.is_file():
        parser.error("--sources must name Django's source archive; --help has the command that downloads it")
    elif "cellfs" in args.tools and not shutil.which(args.program):
        parser.error(f"{args.program} is not a program")
    elif os.geteuid():
        parser.error("network namespaces need root")
    return args


def find_programs(args: argparse.Namespace) -> dict[str, str]:
    """Returns the path of each selected tool that is installed, and prints its version."""
    programs = {}
    for tool in args.tools:
        path = shutil.which({"cellfs": args.program, "syncthing": args.syncthing, "rsync": "rsync"}[tool])
        if not path:
            name = "Syncthing 2 (micromamba install -c conda-forge syncthing)" if tool == "syncthing" else tool
            print(f"{name} is not installed: left out")
            continue
        version = subprocess.run([path, "--version"], capture_output=True, text=True, check=False).stdout.partition("\n")[0]
        if tool == "syncthing" and not version.startswith("syncthing v2."):
            print(f"{path} is not Syncthing 2: left out")
            continue
        print(version)
        programs[tool] = os.path.abspath(path)
    return programs


def measure(row: Row, tool: str, settings: TrialSettings, directory: Path) -> bool:
    """Runs one row for one tool, saves the result, and returns whether the measurement succeeded."""
    logs = directory / f"{row.name}-{tool}"
    figures: Figures = {}
    with Sandbox(logs) as sandbox:
        try:
            figures = row.measure(Trial(sandbox, tool, row.profile, settings))
            print(f"{row.name}, {tool}:", ", ".join(f"{value:,.2f} {unit}" for unit, value in figures.items()), file=sys.stderr)
        except (MeasurementError, OSError, subprocess.TimeoutExpired) as error:
            print(f"{row.name}, {tool}: {error}", file=sys.stderr)
            for log in sorted(logs.iterdir()):
                print(log.name, *log.read_text(errors="replace").splitlines()[-5:], sep="\n  ", file=sys.stderr)
        report.save_result(directory, report.TrialResult(row.name, tool, figures, os.getloadavg()[0], settings.scale))
    return bool(figures)


def main() -> None:
    args = parse_arguments()
    if args.table:
        report.print_tables(args.dir)
        return
    enter_private_namespaces()
    settings = TrialSettings(find_programs(args), inputs.load_sources(args.sources), args.limit, args.scale)
    rows = [ROWS[name] for name in args.rows]
    if DISTURBED_JOIN in rows:
        rows.insert(rows.index(DISTURBED_JOIN), UNDISTURBED_JOIN)
    plan = [(row, tool) for row in rows for tool in row.tools if tool in settings.programs]
    if not plan:
        sys.exit("none of the selected tools can run the selected rows")
    with tempfile.TemporaryDirectory(prefix="bench-wan-") as temporary:
        directory = (args.dir or Path(temporary)).absolute()
        successes = [measure(row, tool, settings, directory) for row, tool in plan]
        report.print_tables(directory)
    if not all(successes):
        sys.exit(f"{successes.count(False)} of {len(plan)} measurements failed")


if __name__ == "__main__":
    main()

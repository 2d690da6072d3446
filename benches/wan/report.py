"""Stores results, and prints them as Markdown."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from .rows import DEFAULT_ROWS, DISTURBED_JOIN, UNDISTURBED_JOIN
from .tools import TOOLS
from .trial import Figures

RESULTS_FILE = "results.jsonl"


@dataclass(frozen=True)
class TrialResult:
    """The outcome of one row for one tool. A failed measurement has no figures."""

    row: str
    tool: str
    figures: Figures
    # The machine's load average over the measurement's last minute.
    load: float
    scale: float


def save_result(directory: Path, result: TrialResult) -> None:
    """Appends one line, so that several runs can share a directory."""
    with open(directory / RESULTS_FILE, "a") as file:
        file.write(json.dumps(asdict(result)) + "\n")


def load_results(directory: Path) -> dict[tuple[str, str], TrialResult]:
    """Returns the latest result for each row and tool."""
    results = (TrialResult(**json.loads(line)) for line in (directory / RESULTS_FILE).read_text().splitlines())
    return {(result.row, result.tool): result for result in results}


def format_number(value: float, digits: int) -> str:
    """Rounds to significant digits, but keeps all digits before the decimal point."""
    exponent = int(f"{value:.{digits - 1}e}".split("e")[1])
    return f"{value:,.{max(digits - 1 - exponent, 0)}f}"


def format_figure(unit: str, value: float) -> str:
    if unit == "seconds":
        return f"{format_number(value, 2)} s"
    return f"{format_number(value / 10**6, 3)} MB" if value >= 10**6 else f"{format_number(value / 1000, 2)} kB"


def print_line(*cells: str) -> None:
    print("|" + "|".join(f" {cell} " if cell else " " for cell in cells) + "|")


def format_comparison(unit: str, results: dict[str, TrialResult]) -> list[str]:
    """Returns a cell for each tool with the best figure in bold, then the ratio of cellfs to each rival."""
    values = {tool: result.figures[unit] for tool, result in results.items() if unit in result.figures}
    cells = {tool: "failed" for tool in results} | {tool: format_figure(unit, value) for tool, value in values.items()}
    best = format_figure(unit, min(values.values())) if len(values) > 1 else None
    figures = [f"**{best}**" if tool in cells and cells[tool] == best else cells.get(tool, "") for tool in TOOLS]
    ratios = [format_number(values["cellfs"] / values[rival], 2) if "cellfs" in values and values.get(rival) else "" for rival in ("syncthing", "rsync")]
    return figures + ratios


def print_comparison(results: dict[tuple[str, str], TrialResult]) -> None:
    rows = [row for row in DEFAULT_ROWS if any((row.name, tool) in results for tool in TOOLS)]
    if not rows:
        return
    print_line("Link", "Work", "cellfs", "Syncthing", "rsync", "cellfs / Syncthing", "cellfs / rsync", "Load")
    print("|---" * 8 + "|")
    for row in rows:
        by_tool = {tool: results[row.name, tool] for tool in TOOLS if (row.name, tool) in results}
        units = [unit for unit in ("bytes", "seconds") if any(unit in result.figures for result in by_tool.values())]
        first, *others = (format_comparison(unit, by_tool) for unit in units or ["bytes"])
        print_line(row.profile.name, f"{row.title} (`{row.name}`)", *first, ", ".join(f"{result.load:.0f}" for result in by_tool.values()))
        for cells in others:
            print_line("", "", *cells, "")


def print_kills(results: dict[tuple[str, str], TrialResult]) -> None:
    baseline, disturbed = (results.get((row.name, "cellfs")) for row in (UNDISTURBED_JOIN, DISTURBED_JOIN))
    if not baseline or not disturbed or baseline.scale != disturbed.scale:
        return
    print()
    print_line(f"Join of {1000 * baseline.scale:,.0f} MB and {10_000 * baseline.scale:,.0f} commits", "Undisturbed on a", "Killed every minute on c", "Ratio")
    print("|---" * 4 + "|")
    for unit in "bytes", "seconds":
        cells = [format_figure(unit, result.figures[unit]) if result.figures else "failed" for result in (baseline, disturbed)]
        ratio = f"{disturbed.figures[unit] / baseline.figures[unit]:.2f}" if baseline.figures and disturbed.figures else ""
        print_line("Bytes" if unit == "bytes" else "Time", *cells, ratio)
    print_line("Kills", "", str(disturbed.figures.get("kills", "")), "")
    print_line("Load", f"{baseline.load:.0f}", f"{disturbed.load:.0f}", "")


def print_tables(directory: Path) -> None:
    results = load_results(directory)
    print_comparison(results)
    print_kills(results)

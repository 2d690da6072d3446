"""The measurements. Each one prepares a `Trial`, starts its clock, and returns figures."""

import statistics
import threading
from collections.abc import Callable
from dataclasses import dataclass

from . import inputs
from .inputs import MB, Files
from .link import FLAPPING, LONG_AND_FAST, LOSSY, LOSSY_WITH_BBR, STEADY, LinkProfile
from .sandbox import MeasurementError, wait_for
from .tools import TOOLS, Cellfs
from .trial import Figures, Trial


def edit_line(trial: Trial) -> Figures:
    text = b"".join(inputs.select_python(trial.sources).values())[: 2 * MB]
    trial.write("text", text)
    trial.connect()
    middle = text.index(b"\n", MB)
    trial.start_clock()
    trial.write("text", text[:middle] + b"  # edited" + text[middle:])
    return trial.time_change()


def append_to_log(trial: Trial) -> Figures:
    log = inputs.make_log(trial.sources, 3 * MB, seed=1)
    trial.write("log", log)
    trial.connect()
    trial.start_clock()
    for line in inputs.make_log(trial.sources, 30_000, seed=2).splitlines(keepends=True)[:100]:
        trial.sleep(1)
        trial.write("log", log + line, append_from=len(log))
        trial.tool.announce_change()
        log += line
    # The pauses between the appends would dominate the time.
    return {"bytes": trial.finish()["bytes"]}


def edit_in_wide_directory(trial: Trial) -> Figures:
    trial.write_all({f"wide/message-{number:05}.txt": b"message %d\n" % number for number in range(20_000)})
    trial.tool.seed_client()
    trial.connect()
    trial.start_clock()
    trial.write("wide/message-10000.txt", b"edited\n")
    return trial.time_change()


def commit_edits(trial: Trial, count: int) -> None:
    for name, content in inputs.generate_edits(trial.sources, count):
        trial.write(name, content)
        trial.tool.commit()


def return_after_edits(trial: Trial) -> Figures:
    trial.write_all(inputs.select_python(trial.sources))
    trial.connect()
    trial.tool.stop_client()
    commit_edits(trial, 1000)
    return trial.time_client_start()


def sync_sources(trial: Trial) -> Figures:
    trial.write_all(trial.sources)
    return trial.time_client_start()


def join_after_edits(trial: Trial) -> Figures:
    trial.write_all(trial.sources)
    trial.tool.commit()
    commit_edits(trial, 2000)
    return trial.time_client_start()


def send_files(trial: Trial, files: Files) -> Figures:
    """Measures a known client that starts and finds new files."""
    trial.connect()
    trial.tool.stop_client()
    trial.write_all(files)
    return trial.time_client_start()


def send_log(trial: Trial) -> Figures:
    return send_files(trial, {"log": inputs.make_log(trial.sources, 50 * MB, seed=3)})


def send_random(trial: Trial) -> Figures:
    return send_files(trial, {"random": inputs.make_random("random", 30 * MB)})


def send_photos(trial: Trial) -> Figures:
    return send_files(trial, inputs.make_photos())


def send_many_photos(trial: Trial) -> Figures:
    return send_files(trial, inputs.make_photos(200))


def edit_behind_photos(trial: Trial) -> Figures:
    """Writes a note every 2 s while the photos cross the link, and returns the median delay of the notes."""
    trial.connect()
    trial.start_clock()
    trial.write_all(inputs.make_photos())
    trial.tool.announce_change()
    wait_for(lambda: trial.count_bytes() > 300_000, "the photos to start", trial.settings.limit_seconds)
    write_times: dict[str, float] = {}
    delays: list[float] = []
    next_write = 0.0
    while (is_busy := trial.count_bytes() < 25 * MB) or write_times:
        if trial.count_seconds() > trial.settings.limit_seconds:
            raise MeasurementError("timed out waiting for the notes")
        if is_busy and trial.count_seconds() >= next_write:
            name = f"note-{len(write_times) + len(delays)}"
            write_times[name] = trial.count_seconds()
            next_write = write_times[name] + 2
            trial.write(name, b"a note\n")
            trial.tool.announce_change()
        for name in list(filter(trial.has_arrived, write_times)):
            delays.append(trial.count_seconds() - write_times.pop(name))
        trial.sleep(0.02)
    return {"seconds": statistics.median(delays)}


def edit_behind_media(trial: Trial) -> Figures:
    assert isinstance(trial.tool, Cellfs)
    trial.tool.use_media_rule()
    return edit_behind_photos(trial)


def join_library(trial: Trial) -> Figures:
    """Measures a client that keeps only what is pinned."""
    assert isinstance(trial.tool, Cellfs)
    trial.tool.use_media_rule()
    trial.tool.client_flags = ("--keep", "pinned")
    for number in range(2000):
        album = trial.tool.server.folder / f"album-{number // 100}"
        album.mkdir(exist_ok=True)
        (album / f"{number}.jpg").write_bytes(inputs.make_random(f"photo {number}", MB))
    trial.write("last", b"This file comes after the photos.\n")
    return trial.time_client_start()


def stay_idle(trial: Trial) -> Figures:
    trial.connect()
    trial.sleep(30)
    trial.start_clock()
    # Syncthing pings every 90 s, so the window is a multiple of that.
    trial.sleep(270)
    return {"bytes": trial.count_bytes() * 86_400 / trial.count_seconds()}


def fill_large_cell(trial: Trial) -> None:
    """Writes 1 GB and makes 10,000 commits, both multiplied by the scale."""
    for name, content in inputs.generate_mixed_files(round(1000 * MB * trial.settings.scale)):
        trial.write(name, content)
    commit_edits(trial, round(10_000 * trial.settings.scale))


def join_large_cell(trial: Trial) -> Figures:
    fill_large_cell(trial)
    return trial.time_client_start()


def finish_or_kill(trial: Trial, kill_client: Callable[[], None], kill_time: float) -> bool:
    """Returns True once the client has all files, or False after killing the client at `kill_time`."""
    # The check for the files can block in a read, which must not postpone the kill.
    killer = threading.Timer(kill_time - trial.count_seconds(), kill_client)
    killer.start()
    try:
        while killer.is_alive():
            if trial.is_complete():
                return True
            trial.sleep(0.1)
    except (OSError, MeasurementError):
        # The kill makes a running check fail.
        if trial.count_seconds() < kill_time:
            raise
    finally:
        killer.cancel()
        killer.join()
    return False


def join_large_cell_with_kills(trial: Trial) -> Figures:
    assert isinstance(trial.tool, Cellfs)
    fill_large_cell(trial)
    trial.start_clock()
    # A minute is a multiple of the link's cycle. The offset puts each kill in the middle of a period with traffic.
    for kills, kill_time in enumerate(range(25, round(trial.settings.limit_seconds), 60)):
        trial.tool.start_client()
        if finish_or_kill(trial, trial.tool.kill_client, kill_time):
            return {**trial.finish(), "kills": kills}
    raise MeasurementError("timed out waiting for the files to arrive")


@dataclass(frozen=True)
class Row:
    """A measurement on one link."""

    name: str
    profile: LinkProfile
    title: str
    measure: Callable[[Trial], Figures]
    tools: tuple[str, ...] = tuple(TOOLS)


DEFAULT_ROWS = (
    Row("line", STEADY, "One line in a text of 2 MB", edit_line),
    Row("appends", STEADY, "100 appends to a log of 3 MB", append_to_log),
    Row("wide", STEADY, "One edit among 20,000 files of a directory", edit_in_wide_directory),
    Row("return", STEADY, "Return after 1,000 edits", return_after_edits),
    Row("sources", STEADY, "First sync of 2,000 source files", sync_sources),
    Row("history", STEADY, "Join after 2,000 edits", join_after_edits),
    Row("log", STEADY, "Log of 50 MB", send_log),
    Row("behind", STEADY, "An edit behind 30 photos of 1 MB", edit_behind_photos),
    Row("media-behind", STEADY, "An edit behind 30 photos of 1 MB, with --media", edit_behind_media, ("cellfs",)),
    Row("media-join", STEADY, "A node with pins joins 2,000 photos of 1 MB", join_library, ("cellfs",)),
    Row("idle", STEADY, "Two idle nodes, a day", stay_idle, ("cellfs", "syncthing")),
    Row("lossy-random", LOSSY, "30 MB of random data", send_random),
    Row("lossy-sources", LOSSY, "First sync of 2,000 source files", sync_sources),
    Row("bbr-random", LOSSY_WITH_BBR, "30 MB of random data", send_random),
    Row("bbr-sources", LOSSY_WITH_BBR, "First sync of 2,000 source files", sync_sources),
    Row("photos", FLAPPING, "30 photos of 1 MB", send_photos),
    Row("fast-photos", LONG_AND_FAST, "200 photos of 1 MB", send_many_photos),
)
# The row `kills` consists of these two measurements.
UNDISTURBED_JOIN = Row("kills-baseline", STEADY, "Undisturbed", join_large_cell, ("cellfs",))
DISTURBED_JOIN = Row("kills", FLAPPING, "A new node joins a large cell, and is killed every minute", join_large_cell_with_kills, ("cellfs",))

"""The part of docs/guides/sd-cards.md that is written from `bench/results/box.json`."""

from __future__ import annotations

from pathlib import Path

from bench.harness.results import Results
from bench.report import further

COMMAND = "python -m bench.probes.box"
HOURS = 25
SECONDS = 120
WHOLE = "whole plant"
MEMORY, PEAK, GROWTH, WRITES = "MiB", "MiB more at its peak", "MiB of growth", "GB a day"


def publishable(path: Path) -> Results:
    """Returns a file's results; ends the program unless they were measured by the method."""
    results = Results.read(path)
    faults = {
        "it was measured with uncommitted changes": not results.head["commit"],
        f"it has other --hours than {HOURS}": results.head["hours"] != HOURS,
        f"it has fewer --seconds than {SECONDS}": results.head["seconds"] < SECONDS,
    }
    further.refuse_faults(path, faults)
    return results


def memory(results: Results) -> list[list[str]]:
    """Returns a table with its header: each part's memory, and the sum."""
    rows = [[row.case, f"{row.median:.0f}"] for row in results.rows if row.metric == MEMORY]
    return [["part", "memory (PSS), MiB"], *rows]


def remarks(results: Results) -> str:
    """Returns sentences on the archive's peak, the plant's writes, and what was run where."""
    [peak] = results.of("box", "archive", PEAK)
    [writes] = results.of("box", WHOLE, WRITES)
    head, machine = results.head, results.head["machine"]
    return (
        f"While the archive writes a day's file, it needs {peak.median:.0f} MiB more. "
        f"The whole plant writes {writes.median:.1f} GB a day.\n\n"
        f"`{COMMAND}` measured commit `{head['commit']}` on {head['date'].split()[0]}, on ext4: "
        f"{machine['cores']} cores ({machine['cpu']}), Python {machine['python']}.\n"
    )

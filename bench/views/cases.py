"""What is measured of views alone. Each function yields the figures of its runs, and checks the rows."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator
from pathlib import Path

import zbroker
from bench.harness.worker import BenchError
from bench.peers.base import cpu_seconds, resident, retry, wait_until_quiet
from bench.views import goals
from bench.views.site import PATIENCE_S, Program, Site, Tables
from bench.views.workload import DEVICES, HOURS, SPACING_MS, TEN, Readings, hour_of
from zbroker.formats.times import now_ms
from zbroker.shared.topics import HOUR

LAPS = 12
"""In each third of the measurement of growth. A lap adds an hour of readings, and deletes the oldest hour."""
KEPT_HOURS = 6
IDLE_FACTOR = 2
"""An idle worker looks at its topics every few seconds, so its runs are longer."""

Runs = Iterator[dict[str, float]]


def history(site: Site) -> Runs:
    """Measures a refresh of the same hour after a tenth of a week and after a week, in turn."""
    tenth = site.history("tenth", site.end_ms)
    short = Tables(site, site.run_view("tenth_hours", HOURS, tenth), ["tenth_hours"])
    views = ((tenth, short), (site.week, site.hours))
    for readings, tables in views:
        tables.wait_for(readings.count)
        _refresh_cpu_ms(readings, tables, 0)
    for _ in range(site.size.runs):
        short_ms, long_ms = (_refresh_cpu_ms(readings, tables, site.size.seconds) for readings, tables in views)
        yield {goals.SHORT_CPU: short_ms, goals.LONG_CPU: long_ms, goals.SLOWDOWN: long_ms / short_ms}
    short.program.kill()
    for readings, tables in views:
        readings.check(HOURS, tables.rows())


def _refresh_cpu_ms(readings: Readings, tables: Tables, seconds: float) -> float:
    """Returns a worker's CPU time for a reading that is sent when the last reading has been counted."""
    pid = tables.program.pid
    wait_until_quiet([pid])
    first = readings.count
    before = cpu_seconds(pid)
    end = time.monotonic() + seconds
    while time.monotonic() < end or cpu_seconds(pid) == before:
        readings.send()
        tables.wait_for(readings.count)
    return 1000 * (cpu_seconds(pid) - before) / max(1, readings.count - first)


def restart(site: Site) -> Runs:
    """Kills a worker, sends a reading, and measures from the next worker's start until that reading's row."""
    week, tables = site.week, site.hours
    tables.wait_for(week.count)
    for _ in range(site.size.runs):
        tables.program.kill()
        week.send(now_ms())
        site.producer.flush()
        began = time.monotonic()
        tables.program = site.run_view("hours", HOURS, week)
        yield {goals.PRESENT: tables.wait_for(week.count) - began}
    tables.program.kill()
    week.check(HOURS, tables.rows())
    ((rows,),) = zbroker.query("select count(*) from hours", servers=site.servers).fetchall()
    if rows != site.final_rows + len(tables.rows()):
        raise BenchError(f"the view has {rows - len(tables.rows()):,} of its {site.final_rows:,} final rows")


def idle(site: Site) -> Runs:
    """Measures a worker that has committed all its input."""
    week, tables = site.week, site.hours
    tables.wait_for(week.count)

    def has_committed() -> bool:
        committed = {one.partition: one.offset for one in site.admin.describe_group("hours").offsets}
        return committed == site.admin.offsets(week.topic)

    def clocks() -> tuple[float, float, int]:
        return time.monotonic(), cpu_seconds(tables.program.pid), site.admin.offsets("hours")[0]

    retry(has_committed, PATIENCE_S)
    wait_until_quiet([tables.program.pid])
    for _ in range(site.size.runs):
        before = clocks()
        time.sleep(IDLE_FACTOR * site.size.seconds)
        tables.program.check()
        seconds, cpu, written = (now - then for now, then in zip(clocks(), before, strict=True))
        yield {goals.BUSY: 100 * cpu / seconds, goals.WRITTEN: written}


def memory(site: Site) -> Runs:
    """Measures ten views over the week, and meanwhile the growth of ten views whose input is replaced over and over."""
    week = site.week
    with site.running_views({f"week_{number}": query for number, query in enumerate(TEN)}, week) as tables:
        growth = _growth(site)
        tables.wait_for(week.count)
        week.send()
        tables.wait_for(week.count)
        figures = {goals.PEAK: _highest_resident(tables.program.pid), goals.COPY: _copy_mib(tables.program)}
    yield figures | growth


def _growth(site: Site) -> dict[str, float]:
    """Returns the highest memory and size of the copy in the last third of the laps, over the middle third's."""
    laps = max(1, round(LAPS * site.size.scale))
    an_hour = DEVICES * max(1, round(HOUR / SPACING_MS / DEVICES * site.size.scale))
    spacing_ms = HOUR // an_hour
    rolling = site.new_readings("rolling", hour_of(now_ms()) - (KEPT_HOURS + 3 * laps) * HOUR, spacing_ms)
    rolling.fill(KEPT_HOURS * an_hour)
    memories, copies = [], []
    with site.running_views({f"rolling_{number}": query for number, query in enumerate(TEN)}, rolling) as tables:
        tables.wait_for(rolling.count)
        for _ in range(3 * laps):
            rolling.fill(an_hour)
            site.admin.delete_records(rolling.topic, 0, rolling.count - KEPT_HOURS * an_hour)
            tables.wait_for(rolling.count)
            memories.append(resident(tables.program.pid))
            copies.append(_copy_mib(tables.program))
    return {
        metric: max(values[2 * laps :]) / max(values[laps : 2 * laps])
        for metric, values in ((goals.MEMORY_GROWTH, memories), (goals.COPY_GROWTH, copies))
    }


def _highest_resident(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024


def _copy_mib(worker: Program) -> float:
    size = 0
    for path in worker.state.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # DuckDB's temporary files come and go
            size += path.stat().st_size
    return size / (1 << 20)

"""What windows and alarms should give for one device, in plain Python. A reading has a `time` and a `celsius`."""

from __future__ import annotations

from collections import defaultdict

MINUTE, HOUR = 60_000, 3_600_000
LIMIT, AFTER, MAX_GAP = -15, 20 * MINUTE, HOUR


def windows(readings, size, every=None):
    """Returns the row of each window that has a reading, by the window's start."""
    every = every or size
    members = defaultdict(list)
    for reading in readings:
        last_start = reading.time - reading.time % every
        for start in range(last_start, reading.time - size, -every):
            members[start].append(reading.celsius)
    rows = {}
    for start, values in sorted(members.items()):
        numbers = [value for value in values if value is not None]
        mean = sum(numbers) / len(numbers) if numbers else None
        high = max(numbers, default=None)
        rows[start] = {"n": len(values), "mean": mean, "high": high, "start": start, "end": start + size}
    return rows


def alarms(readings, *, clear=LIMIT, hold=False):
    """Returns the timestamp and the value of each record of `alarm(above=-15, after="20m")`, with True for its text."""
    found, warm, is_raised = [], [], False

    def report(time, kind, **more):
        worst = max(reading.celsius for reading in warm)
        found.append((time, {kind: True, "since": warm[0].time, **more, "worst": worst}))

    for reading in readings:
        if reading.celsius is None:
            continue
        if warm and not is_raised:
            gap = reading.time - warm[-1].time
            if hold and reading.time >= warm[0].time + AFTER:
                report(warm[0].time + AFTER, "alarm")
                is_raised = True
            elif gap < 0 or (gap > MAX_GAP and not hold):
                warm = []
        if reading.celsius <= (clear if is_raised else LIMIT):
            if is_raised:
                # A clock that was set back must not end an alarm before it began.
                until = next(one.time for one in (reading, warm[-1], warm[0]) if one.time >= warm[0].time)
                report(reading.time, "cleared", until=until)
            warm, is_raised = [], False
            continue
        warm.append(reading)
        if not is_raised and reading.time - warm[0].time >= AFTER:
            report(reading.time, "alarm")
            is_raised = True
    if hold and warm and not is_raised:
        report(warm[0].time + AFTER, "alarm")
    return found


def without_text(alarm):
    return {name: name in ("alarm", "cleared") or value for name, value in alarm.items()}

"""Decides for how long a deployment watches changed apps and bridges process records, before it reports success.

A broken app may keep running and set every record aside, so a running process proves little. The nodes report that as a
finding, but only after some records have failed, and `rollout` fails the deployment on such a finding. This module only
says how long to wait for one:

- `DOUBT_S` if more than a tenth of some stage's records have failed since the app was restarted.
- Otherwise `QUIET_S` if a stage has had no record yet, or if there are no counts, as for a bridge.
- Otherwise no longer, since every stage has been seen to work.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import NamedTuple

from zbroker.errors import ZBrokerError
from zbroker.streams.admin import AppAdmin

QUIET_S = 10.0
"""How long to wait for a first record. A worker's counts can be 5 s old."""
DOUBT_S = 45.0
"""How long to wait for a finding while records fail. It needs a few failures, and devices may be slow."""
FAILED_SHARE_MAX = 0.1


class Counts(NamedTuple):
    """How many records a stage has processed, and how many have failed, since its app first ran."""

    processed: int = 0
    failed: int = 0


class AppState(NamedTuple):
    """An app at one moment."""

    has_workers: bool = False
    stages: Mapping[str, Counts] = {}


Apps = Mapping[str, AppState]


def read_apps(admin: AppAdmin) -> Apps:
    """Returns the apps that can be read now."""
    apps = {}
    with contextlib.suppress(ZBrokerError):
        for app in (admin.describe_app(each.name) for each in admin.apps() if not each.error):
            stages: dict[str, Counts] = {}
            for task in app.tasks:
                old = stages.get(task.stage, Counts())
                stages[task.stage] = Counts(old.processed + task.processed, old.failed + task.failed)
            apps[app.name] = AppState(bool(app.workers), stages)
    return apps


def progress(stopped: Apps, now: Apps) -> dict[str, list[Counts]]:
    """Returns what each stage of each started app has done, since the moment at which all changed apps were stopped."""
    done = {}
    for name, app in now.items():
        before = stopped.get(name, AppState())
        if app.has_workers and not before.has_workers:
            pairs = [(before.stages.get(stage, Counts()), counts) for stage, counts in app.stages.items()]
            done[name] = [Counts(new.processed - old.processed, new.failed - old.failed) for old, new in pairs]
    return done


def without_success(done: Mapping[str, list[Counts]]) -> list[str]:
    """Returns the apps with a stage whose records have all failed. They may be too few to fail the deployment."""
    return sorted(app for app, stages in done.items() if any(0 < one.processed <= one.failed for one in stages))


def duration(done: Mapping[str, list[Counts]], *, has_uncounted: bool) -> float:
    """Returns for how many seconds the watch must last, by what is known so far.

    Args:
        has_uncounted: a changed bridge, or an app that has not begun to work, may still fail.
    """
    stages = [counts for each in done.values() for counts in each]
    if any(counts.failed > FAILED_SHARE_MAX * counts.processed for counts in stages):
        return DOUBT_S
    return QUIET_S if has_uncounted or not all(counts.processed for counts in stages) else 0.0

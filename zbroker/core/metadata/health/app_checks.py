"""Finds stream apps, bridges and views that do not do their job, or whose results may be wrong.

These programs run outside the nodes. They survive bad records by setting them aside in a topic for errors, or by
dropping them, so a process can look healthy while nothing comes out of it. They therefore report their counts and
errors to the nodes. Each check takes what one node has collected, and yields a `Problem` for each case. The table in
`checks` makes the problems findings.

Failures that only a few keys cause are mostly just a warning, since a sender is then at fault and not the program.
Here, a *misfit* is a message that a bridge has dropped because it does not fit.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice

from zbroker.base.text import command_line, format_count
from zbroker.core.metadata.health.node_checks import DroppingBridge, FailingPart, NodeFacts
from zbroker.core.metadata.health.problem import DEPLOY, Problem
from zbroker.core.metadata.health.queue_checks import NAMED_MAX
from zbroker.shared.topics import app_errors

PIPELINES_NAMED = 3
DROPS_MIN = 5
"""Fewer dropped messages, or seconds of overrun, are only a warning."""
RECENT_DROP_MS = 300_000
"""After this time without a drop, the finding is only a warning."""


def app_failing(facts: NodeFacts) -> Iterator[Problem]:
    """Yields each app with pipelines that set most records aside, or all of one key, or that keep raising."""
    apps = groupby((part for part in facts.failing_parts if part.app), lambda part: part.app)
    for app, found in islice(apps, NAMED_MAX):
        parts = list(found)
        pipelines = [part for part in parts if not part.key]
        if not pipelines:
            yield _rejected_key(parts[0])
            continue
        clauses = [f"its pipeline {part.name} {_describe(part)}" for part in pipelines[:PIPELINES_NAMED]]
        if unnamed := pipelines[PIPELINES_NAMED:]:
            clauses.append(f"{len(unnamed)} more of its pipelines fail")
        start = "deploy again" if facts.is_deployed else "start the app again"
        yield Problem(
            app,
            f"the app {app} does not do its job: {'; '.join(clauses)}. Correct the program and {start}, or correct "
            "what else has caused the error. Then retry the records",
            command_line("app retry", app),
        )


def _rejected_key(part: FailingPart) -> Problem:
    """Returns the warning about a pipeline whose failures are those of only a few keys."""
    what = f"cannot read the latest records with the key {part.key!r}"
    if part.topic == app_errors(part.app):
        what = f"has got malformed records, most recently with the key {part.key!r}"
    error = part.error.removeprefix(f"key {part.key!r}: ")
    cause = f" ({error})" if error else ""  # a node that has restarted has not heard it
    return Problem(
        part.app,
        f"the app {part.app} {what}: its pipeline {part.name} sets them aside in the topic {part.topic}{cause}. "
        "Correct that sender. Or let the program accept such records, and retry them",
        command_line("app retry", part.app),
        is_warning=True,
        key=part.key,
    )


def app_may_be_wrong(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the apps with a flaw in a pipeline. A new pipeline would be refused for it, but an existing one runs."""
    for app, flaw in islice(facts.app_flaws.items(), NAMED_MAX):
        yield Problem(app, f"the app {app} goes on, but may give wrong results. The cause is in its {flaw}")


def bridge_failing(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the bridges that have failed in a running process, set records aside, or leave a view's rows out."""
    failed = facts.failed_bridges
    for name, cause in islice(failed.items(), NAMED_MAX):
        yield Problem(name, f"the bridge {name} has failed, while others of its file go on. The cause: {cause}")
    bridges = {part.name: part for part in facts.failing_parts if not part.app and part.name not in failed}
    for name, part in islice(bridges.items(), NAMED_MAX):
        what = f"does not do its job: it {_describe(part)}"
        if part.key:
            what = (
                f"has set records aside in the topic {part.topic} in the last day, most recently for the key "
                f"{part.key!r} ({part.error})"
            )
        yield Problem(
            name,
            f"the bridge {name} {what}. Correct the sender, or the sink's table or schema. Then run the bridge's "
            "command once with --retry, which delivers those records; it may need an administrator's key",
            is_warning=bool(part.key),
            key=part.key,
        )
    for name, cause in islice(facts.bridge_warnings.items(), NAMED_MAX):
        yield Problem(name, f"the bridge {name} goes on, but {cause}", is_warning=True)


def bridge_dropping(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the bridges that have dropped messages in the last hour, or may have made their publisher drop some."""
    bridges: dict[str, DroppingBridge] = {}
    for bridge in facts.dropping_bridges:
        bridges.setdefault(bridge.name, bridge)
    for name, bridge in islice(bridges.items(), NAMED_MAX):
        losses = []
        if bridge.dropped:
            losses.append(f"has dropped {format_count(bridge.dropped, 'message')}")
        if bridge.overrun_seconds:
            losses.append(f"has not kept up with its publisher for {bridge.overrun_seconds} s")
        is_recent = bridge.ago_ms < RECENT_DROP_MS
        what = " and ".join(losses) or "has dropped messages"
        since = "" if is_recent else f", but not in the last {RECENT_DROP_MS // 60_000} minutes"
        sender = f" Misfits have come most recently with the key {bridge.last_key!r}." if bridge.of_few_keys else ""
        losses_of_all = bridge.dropped - bridge.of_few_keys + bridge.overrun_seconds
        yield Problem(
            name,
            f"the bridge {name} of the topic {bridge.topic} {what}{since}.{sender} The last cause: {bridge.cause}",
            is_warning=not is_recent or losses_of_all < DROPS_MIN,
        )


def view_failing(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the views that do not follow their input."""
    for name in facts.missing_views[:NAMED_MAX]:
        yield Problem(
            name,
            f"the view {name} is not up to date: its worker hangs, cannot reach the cluster, or has ended without "
            "Ctrl-C. Start it again. If the view is no longer needed, keep its rows and end this finding with "
            f"`{command_line('group delete', name)}`",
            lacks_worker=True,
        )
    failed = [view for view in facts.failed_views if not view.is_warning and view.name not in facts.missing_views]
    for view in failed[:NAMED_MAX]:
        what = "is not up to date; it keeps its rows, and keeps trying"
        sentence = f"the view {view.name} {what}. The cause: {view.cause}"
        yield Problem(view.name, sentence, missing_topic=view.missing_topic)


def view_may_be_wrong(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the views that follow their input, and have left records or rows out, or doubt their rows."""
    doubted = [view for view in facts.failed_views if view.is_warning and view.name not in facts.missing_views]
    for view in doubted[:NAMED_MAX]:
        yield Problem(view.name, f"the view {view.name} works, but may have wrong rows. The cause: {view.cause}")


def _describe(part: FailingPart) -> str:
    what = "sets most records aside" if part.fails_mostly else "keeps raising an exception, and sets the records aside"
    return f"{what} in the topic {part.topic} ({part.error})"


def app_not_running(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the services of apps that an interrupted deployment has left stopped, unless their owner stopped them."""
    for name in facts.apps_left_stopped:
        if name not in facts.services.stopped_by_owner:
            yield Problem(
                name,
                f"a deployment has stopped the app of the service {name}, and was interrupted before it started the "
                "app again. Deploy again, or add --rollback to return to the files from before",
                DEPLOY,
            )


def app_without_workers(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the apps that were started by hand and have ended, while their input waits."""
    for app in facts.apps_without_workers[:NAMED_MAX]:
        yield Problem(
            app,
            f"the app {app} has unread records, and no worker: it was started by hand, and has ended without Ctrl-C. "
            "Start it again, or run it as a service, which starts again by itself. If it is no longer needed, use "
            f"`{command_line('app delete', app)}`",
            command_line("app show", app),
        )

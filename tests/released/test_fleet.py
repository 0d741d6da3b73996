"""The seventh release's windows, joins and alarms go on, and end with the rows that their whole input gives.

The release has deleted some state. A reading that needs such state may be reported as late instead of being counted,
but its partial result must never replace the whole result, or stand beside it.
"""

from __future__ import annotations

import json
import shutil
from collections import Counter, defaultdict
from functools import partial
from itertools import combinations, groupby
from typing import NamedTuple

import pytest
from released.clocks import node_at
from released.programs import fleet
from released.programs.fleet import in_order, many_keys, readings, time_of
from released.releases import HERE, SEVENTH
from support.bridges import stored

from zbroker import Consumer
from zbroker.formats.row_versions import newest_versions
from zbroker.streams.admin import AppAdmin

pytestmark = [
    pytest.mark.processes,
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]
SOON = 400
A_MONTH_LATER = 30 * 24 * 60

LONG_PASSED = [*readings("vans", "live", 12), *readings("vans", "absent", 42)]
JUST_PASSED = readings("vans", "live", 252)
PASSED = LONG_PASSED + JUST_PASSED
BEFORE_THE_JUMP = readings("jumps", "stray", 12)
LINGERING = readings("wifi", "van", 15, 152)
PASSED_IN_BULK = readings("crowd", "k7", 285)
FORGOTTEN = readings("visitors", "k0", 15)
IN_CLOSED_SESSIONS = [*readings("clicks", "ann", 17), *readings("clicks", "bob", 110)]
FOR_A_DELETED_ORDER = readings("payments", "a", 20)

FIRST_INPUT = [
    *PASSED,
    *readings("vans", "absent", 96, 99, 102),
    *readings("vans", "new", 33, 36),
    *readings("vans", "live", 304, 308, 312),
    *readings("clocks", "right", 304, 308, 312),
    *BEFORE_THE_JUMP,
    *readings("jumps", "stray", 96, 99, 102),
    *readings("jumps", "paused", 254, 258, 262),
    *LINGERING,
    *PASSED_IN_BULK,
    *FORGOTTEN,
    *IN_CLOSED_SESSIONS,
    *readings("clicks", "ann", 310),
    *FOR_A_DELETED_ORDER,
    *readings("payments", "b", 306),
    *readings("trips", "port", 310),
    *readings("freezers", "counting", 310, value=4),
    *readings("freezers", "raised", 310, value=4),
]
SECOND_INPUT = [
    *readings("vans", "uploading", 156, 159, 162),
    *readings("vans", "absent", 105),
    *readings("vans", "live", 316, 365),
    *readings("clocks", "fast", 347, 351),
    *readings("jumps", "stray", 255),
    *readings("radio", "van", 304, 312),
    *readings("wifi", "van", 306),
    *many_keys("crowd", 300, 307, 312),
    *in_order(readings("visitors", "live", 304), readings("visitors", "k0", 306)),
    *in_order(readings("clicks", "ann", 350), readings("clicks", "bob", 312)),
    *readings("orders", "c", 312),
    *readings("payments", "a", 315),
    *readings("trips", "park", 311),
    *readings("freezers", "raised", 320, value=-5),
    *(reading for reading in fleet.INPUT if reading.key == "cleared"),  # the device sends them again
    *readings("coolers", "box", 320, value=-5),
    *in_order(readings("doors", "raised", 325, value=0), readings("doors", "counting", 330, value=0)),
]


# What the whole input gives ---


def input_of(*topics):
    return [reading for reading in fleet.INPUT + FIRST_INPUT + SECOND_INPUT if reading.topic in topics]


def by_key(given):
    """Returns each key's readings in the order of their times."""
    series = defaultdict(list)
    for reading in in_order(given):
        series[reading.key].append(reading)
    return series


def sums(group):
    return {"n": len(group), "sum": sum(reading.value for reading in group)}


def window_row(key, start, end, group):
    return {"key": key, "start": time_of(start), "end": time_of(end), **sums(group)}


def windows(given, size=10, every=None, key=None):
    step = every or size
    groups = defaultdict(list)
    for reading in given:
        for start in range(reading.minute // step * step, reading.minute - size, -step):
            groups[key or reading.key, start].append(reading)
    return [window_row(owner, start, start + size, group) for (owner, start), group in groups.items()]


def totals(given):
    return [{"key": key, **sums(series)} for key, series in by_key(given).items()]


def sessions(given, gap=20):
    groups = []
    for series in by_key(given).values():
        groups.append(series[:1])
        for reading in series[1:]:
            if reading.minute - groups[-1][-1].minute >= gap:
                groups.append([])
            groups[-1].append(reading)
    return [window_row(group[0].key, group[0].minute, group[-1].minute + gap, group) for group in groups]


def pairs(given):
    return [
        {"key": order.key, "order": order.minute, "payment": payment.minute}
        for order in given
        for payment in given
        if (order.topic, payment.topic) == ("orders", "payments")
        if order.key == payment.key and abs(order.minute - payment.minute) <= 20
    ]


def alarms(given):
    """Returns the records of alarms for an input in which every excursion is long enough."""
    rule = "value above 0 for 20m"
    rows = []
    for key, series in by_key(given).items():
        warm, *cold = (list(run) for _, run in groupby(series, lambda reading: reading.value > 0))
        common = {"key": key, "since": time_of(warm[0].minute)}
        worst_at_first = max(reading.value for reading in warm if reading.minute <= warm[0].minute + 20)
        rows.append({**common, "alarm": rule, "worst": worst_at_first})
        if cold:
            worst = max(reading.value for reading in warm)
            rows.append({**common, "cleared": rule, "until": time_of(cold[0][0].minute), "worst": worst})
    return rows


hours = partial(windows, size=60)
CASES = {
    "tumbling": (windows, input_of("vans"), PASSED),
    "hopping": (partial(windows, size=30, every=10), input_of("vans"), PASSED),
    "folded": (windows, input_of("vans"), PASSED),
    "chain": (hours, input_of("vans"), PASSED),
    "running": (totals, input_of("vans"), PASSED),
    "total": (partial(hours, key="all"), input_of("vans"), []),
    "rekeyed": (partial(windows, key="all"), input_of("vans"), []),
    "lateness": (windows, [reading for reading in input_of("vans") if reading not in LONG_PASSED], []),
    "ended": (windows, input_of("vans"), PASSED),
    "ended-chain": (hours, input_of("vans"), PASSED),
    "fast-clock": (windows, input_of("clocks"), []),
    "jump": (windows, input_of("jumps"), BEFORE_THE_JUMP),
    "merge": (windows, input_of("radio", "wifi"), LINGERING),
    "merged-chain": (hours, input_of("radio", "wifi"), LINGERING),
    "bulk": (windows, input_of("crowd"), PASSED_IN_BULK),
    "bulk-total": (partial(hours, key="all"), input_of("crowd"), PASSED_IN_BULK),
    "forgotten": (windows, input_of("visitors"), FORGOTTEN),
    "session": (sessions, input_of("clicks"), IN_CLOSED_SESSIONS),
    "join": (pairs, input_of("orders", "payments"), FOR_A_DELETED_ORDER),
    "alarm": (alarms, input_of("freezers"), []),
    "merged-alarm": (alarms, input_of("freezers", "coolers"), []),
    "held-alarm": (alarms, input_of("doors"), []),
}
"""For each output: what computes its rows, from which readings, and which of these readings may be late."""


# What the apps give ---


class Outcome(NamedTuple):
    """The minute at which the apps went on, and for each output its final rows and its number of late records."""

    resumed_at: int
    rows: dict[str, list[dict]]
    late: Counter[str]


def final_rows(servers, outputs):
    with Consumer(servers, *outputs, start="earliest", until_end=True) as consumer:
        records = newest_versions(list(consumer))
    rows = {output: [] for output in outputs}
    for record in records:
        rows[record.topic].append({"key": record.key.decode(), **json.loads(record.value)})
    for output in ("running", "ranking"):  # these topics have every update
        rows[output] = list({row["key"]: row for row in rows[output]}.values())
    return rows


def count_late(servers, apps):
    late = Counter()
    with AppAdmin(servers) as admin:
        for app in apps:
            outputs = {stage.name: pipeline.output for pipeline in app.pipelines() for stage in pipeline.stages}
            for task in admin.describe_app(app.name).tasks:
                late[outputs[task.stage]] += task.late
    return late


@pytest.fixture(scope="module", params=[SOON, A_MONTH_LATER], ids=["soon", "later"])
def outcome(request, tmp_path_factory):
    """Goes on soon, from the local copies and with a restart; or a month later, from the commit logs."""
    folder = tmp_path_factory.mktemp("fleet")
    shutil.unpack_archive(HERE / f"data/fleet-{SEVENTH}.tar.gz", folder)
    is_soon = request.param == SOON
    with node_at(time_of(request.param), folder, key="") as node:
        apps = fleet.make_apps(node.servers, folder / ("state" if is_soon else "no-local-copy"))
        fleet.send(node.servers, FIRST_INPUT)
        assert 0 <= stored(node.servers, "vans")[-1].arrival - time_of(request.param) < 10 * fleet.MINUTE
        if is_soon:
            fleet.work_off(node.servers, apps[0])
        fleet.send(node.servers, SECOND_INPUT)
        for app in apps:
            app.run(until_end=True)
        return Outcome(request.param, final_rows(node.servers, [*CASES, "ranking"]), count_late(node.servers, apps))


def differences(found, expected):
    """Returns the missing rows and the wrong rows."""
    found, expected = (Counter(json.dumps(row, sort_keys=True) for row in rows) for rows in (found, expected))
    return [f"missing: {row}" for row in expected - found] + [f"wrong: {row}" for row in found - expected]


@pytest.mark.parametrize("output", CASES)
def test_the_final_rows_have_every_reading_that_is_not_reported_as_late(outcome, output):
    compute, given, may_be_late = CASES[output]
    if may_be_late is LINGERING and outcome.resumed_at == SOON:
        may_be_late = []
    tries = [
        differences(outcome.rows[output], compute([reading for reading in given if reading not in late]))
        for number in range(outcome.late[output] + 1)
        for late in combinations(may_be_late, number)
    ]
    closest = min(tries, key=len)
    assert not closest, "\n".join([f"{outcome.late[output]} reported as late", *closest])


def test_a_ranking_of_running_counts_keeps_its_state_and_its_rule(outcome):
    """The release ranks every update. It has seen one count for each zone, and two zones have had a further trip."""
    best = [{"zone": "port", "n": 10}, {"zone": "port", "n": 9}, {"zone": "park", "n": 6}]
    assert outcome.rows["ranking"] == [{"key": "all", "best": best, "most": 10}]

"""The tenth release's transactions, tables and held alarms go on where they were.

Each test runs on the release's data folder with the apps' local copies, and on a cluster that is restored from its
backup, where the apps have only their commit logs.
"""

from __future__ import annotations

import json
import shutil
from collections import Counter

import pytest
from released.clocks import node_at
from released.programs import dairy
from released.programs.dairy import BEGIN, HOUR, MINUTE, STOPPED_AT, order
from released.releases import FIFTEENTH, HERE, OLDEST_PEER, TENTH, THIRTEENTH, TWELFTH
from support.bridges import stored, values
from support.patience import PATIENCE

from zbroker.backup import restore
from zbroker.formats.row_versions import newest_versions
from zbroker.testing.nodes import wait_for

pytestmark = [
    pytest.mark.processes,
    pytest.mark.keyless(reason="the folder is of a cluster without keys"),
    pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning"),
]
SOON = STOPPED_AT + 2 * MINUTE
BILLED = dairy.FIRST_ORDERS + dairy.SECOND_ORDERS
NEW_ORDERS = [order(8, "ash", 256, -48), order(9, "fir", 3, 58), order(10, "ash", 512, 59)]
"""The first order belongs to a window that the release has closed."""


@pytest.fixture(
    params=[
        TENTH,
        pytest.param(TWELFTH, marks=pytest.mark.long),
        pytest.param(THIRTEENTH, marks=pytest.mark.long),
        OLDEST_PEER,
        pytest.param(FIFTEENTH, marks=pytest.mark.long),
    ]
)
def commit(request):
    return request.param


@pytest.fixture(params=["data", "backup"])
def servers(request, commit, tmp_path):
    shutil.unpack_archive(HERE / f"data/dairy-{commit}.tar.gz", tmp_path)
    if request.param == "backup":
        shutil.rmtree(tmp_path / "data")
        shutil.rmtree(tmp_path / "state")
    with node_at(SOON, tmp_path, key="") as node:
        if request.param == "backup":
            assert not restore(node.servers, tmp_path / "backup").notes
        yield node.servers


def assert_billed_once(servers, orders):
    bills = [json.loads(value) for value in values(servers, "bills")]
    assert sorted(bills, key=lambda bill: bill["number"]) == orders
    assert [int(value) for value in values(servers, "receipts")] == [one["number"] for one in orders]


def rows(servers, table):
    found = newest_versions(stored(servers, table))
    return sorted(((one.key.decode(), json.loads(one.value)) for one in found if one.value is not None), key=str)


def assert_tables_are_of(servers, orders):
    counts, litres, tens = Counter(), Counter(), Counter()
    for one in orders:
        counts[one["farm"]] += 1
        litres[one["farm"]] += one["litres"]
        tens[one["farm"], one["time"] - one["time"] % (10 * MINUTE)] += one["litres"]
    totals = {farm: {"farm": farm, "n": counts[farm], "litres": litres[farm]} for farm in sorted(counts)}
    assert rows(servers, "totals") == list(totals.items())
    assert rows(servers, "small") == [(farm, row) for farm, row in totals.items() if dairy.is_small(row)]
    best = [totals[farm] for farm, _ in litres.most_common(2)]
    assert rows(servers, "best") == [("all", {"best": best, "litres": litres.total()})]
    assert sorted(((farm, row["start"]), row["litres"]) for farm, row in rows(servers, "tens")) == sorted(tens.items())


def test_each_order_is_billed_once_and_the_tables_count_each_bill_once(servers, tmp_path):
    assert_billed_once(servers, BILLED)
    assert_tables_are_of(servers, BILLED)

    roads = {"ash": "north", "elm": "south", "oak": "east", "fir": "west"}
    dairy.send_farms(servers, oak=roads["oak"], fir=roads["fir"])
    dairy.send_orders(servers, NEW_ORDERS)
    dairy.bill(servers)
    dairy.make_books(servers, tmp_path / "state").run(until_end=True)

    orders = BILLED + dairy.UNBILLED_ORDERS + NEW_ORDERS
    assert_billed_once(servers, orders)
    assert_tables_are_of(servers, orders)
    routes = sorted(json.loads(value) for value in values(servers, "routes"))
    assert routes == [[one["number"], roads[one["farm"]]] for one in orders]


def alarms(servers, output):
    """Returns the door, the timestamp and the start of each alarm, and of each all-clear also the end."""
    found = [(one.key.decode(), one.timestamp, json.loads(one.value)) for one in stored(servers, output)]
    return sorted((door, time, *(row[name] for name in ("since", "until") if name in row)) for door, time, row in found)


def test_a_door_that_opened_under_the_release_raises_its_alarm_on_time(servers, tmp_path):
    """Two timers have seconds left, so a timer that begins again is an hour late. Two more have an hour left."""
    watchers = dairy.make_watchers(servers, tmp_path / "state")
    expected = [
        ("raised", BEGIN - HOUR, BEGIN - 2 * HOUR),
        ("repeating", BEGIN + HOUR, BEGIN),
        ("silent", BEGIN + HOUR, BEGIN),
    ]

    def wait_for_alarm(output):
        wait_for(lambda: len(alarms(servers, output)) >= len(expected), PATIENCE, f"the alarms in {output}")

    with dairy.running(servers, watchers):
        wait_for_alarm("held")
        dairy.send_doors(servers, ("other", 0, SOON))  # the other outputs' timers follow the watermark
        for output in dairy.ALARMS:
            wait_for_alarm(output)
    for output in dairy.ALARMS:
        assert alarms(servers, output) == expected, output

    dairy.send_doors(servers, *((door, 0, SOON) for door in ("raised", "silent", "brief")))
    for app in watchers:
        app.run(until_end=True)  # which fires all timers that are left
    expected += [
        ("raised", SOON, BEGIN - 2 * HOUR, SOON),
        ("silent", SOON, BEGIN, SOON),
        ("lasting", STOPPED_AT + HOUR, STOPPED_AT),
    ]
    for output in dairy.ALARMS:
        assert alarms(servers, output) == sorted(expected), output

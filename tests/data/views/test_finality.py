"""The pure decisions on final rows that the model test does not reach."""

from __future__ import annotations

import duckdb
import msgspec
import pytest
from data.views.simulated_site import Log
from msgspec.structs import replace

from zbroker.client.periods import EARLIEST, Period
from zbroker.data.views.calendar import Calendar
from zbroker.data.views.covered_rows import cover_of, open_covers, read_row
from zbroker.data.views.definition import NOTE_MAX, digest_of
from zbroker.data.views.early_records import Early, joined, without_lost
from zbroker.data.views.final_rows import INPUTS_MAX, FinalRows
from zbroker.data.views.grid import Grid, local_period_at
from zbroker.formats.zones import parse_zone
from zbroker.protocol.erasures import make_erasure
from zbroker.protocol.messages import Partition, Topic
from zbroker.shared.topics import DAY, HOUR

DAYS = Grid(lambda time: Period(time // DAY * DAY, time // DAY * DAY + DAY))
CORRECTION = replace(make_erasure("fix", [(10, 3)], [b"a"], DAY, 3 * DAY), reopens=True)
SPRING, AUTUMN = 1_774_746_000_000, 1_792_890_000_000


@pytest.mark.parametrize(
    ("lost_from", "epoch", "start", "is_open"),
    [(-1, 4, 10, True), (-1, 4, 11, False), (6, 4, 6, True), (6, 4, 7, False), (6, 3, 10, True)],
)
def test_an_unclean_election_may_have_put_later_records_below_an_erasures_end(lost_from, epoch, start, is_open):
    partition = Partition(partition=0, leader_epoch=epoch, lost_from=lost_from)
    log = Log(Topic(name="t", partitions=[partition], erasures=(CORRECTION,)), [], {0: start})
    assert bool(open_covers([log], DAYS, FinalRows(), EARLIEST)) == is_open


def test_an_erasure_of_some_writers_records_covers_nothing():
    assert cover_of(CORRECTION, DAYS, FinalRows()).times == Period(DAY, 3 * DAY)
    assert cover_of(replace(CORRECTION, ranges=((2, 3),)), DAYS, FinalRows()) is None


@pytest.mark.parametrize(
    ("value", "is_keyed", "key"),
    [('{"K":"a"}\n{}', True, b"a"), ('{"k":null}', True, None), ('{"k":"\\\\xff"}', False, None), ("[", False, None)],
)
def test_a_rows_key(value, is_keyed, key):
    row = read_row("", 0, value, "k")
    assert (row.is_keyed, row.key) == (is_keyed, key)


def test_what_a_view_stores_fits_into_an_offset_whatever_the_clocks_say():
    far = 10**15
    early = joined([Early(far, far + 1, 2**bits) for bits in range(50)], 0)
    early = joined([*early, *without_lost([Early(far - 9, far, far)], 9, far - 5)], 0)
    complete_from = {digest_of(number): far for number in range(INPUTS_MAX)} | {"unkeyed": EARLIEST}
    stored = FinalRows(complete_from, digest_of(0), far, digest_of(1), far, "x" * 64, far, early)
    assert len(msgspec.json.encode(stored)) <= NOTE_MAX


@pytest.mark.slow
@pytest.mark.parametrize("each", ["hour", "day", "week", "month"])
@pytest.mark.parametrize("zone", ["Europe/Berlin", "Asia/Kolkata"])
def test_a_client_without_duckdb_finds_the_workers_periods(each, zone):
    with duckdb.connect() as connection:
        connection.execute(f"set TimeZone = '{zone}'")
        calendar = Calendar(connection, each)
        for time in (change + step * HOUR // 2 for change in (SPRING, AUTUMN) for step in range(-60, 60)):
            assert local_period_at(each, parse_zone(zone), time) == calendar.period_at(time)

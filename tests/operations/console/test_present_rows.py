"""Which rows a view has, and in which order. No node is needed."""

import random

from zbroker import Record
from zbroker.operations.console.present_rows import INSERTS_MAX, PAGE_ROWS, Place, RowIndex


def test_the_pages_have_each_keys_newest_record_in_the_order_of_the_keys_numbers():
    dice, index, newest, end = random.Random(0), RowIndex(1), {}, 0
    for count in (50, INSERTS_MAX + 1, 1, 300, 300):
        changes = [(dice.randrange(400), dice.choice([b"1", b"1", None])) for _ in range(count)]
        records = [Record("t", 0, end + at, 0, b"a-%d" % shop, value, ()) for at, (shop, value) in enumerate(changes)]
        newest |= {shop: value and Place(0, end + at) for at, (shop, value) in enumerate(changes)}
        end += count
        index.add(records)
        expected = [place for _, place in sorted(newest.items()) if place]
        assert len(index) == len(expected)
        assert [place for page in range(400 // PAGE_ROWS) for place in index.page(page)] == expected


def test_of_a_key_in_two_partitions_the_later_arrival_counts():
    index = RowIndex(2)
    index.add([Record("t", 1, 0, 0, b"moved", b"new", (), 20), Record("t", 1, 1, 0, b"gone", None, (), 21)])
    index.add([Record("t", 0, 0, 0, b"moved", b"old", (), 10), Record("t", 0, 1, 0, b"gone", b"old", (), 11)])
    assert (index.page(0), index.changed_at) == ([Place(1, 0)], 21)


def test_rows_go_with_their_deleted_records():
    index = RowIndex(2)
    index.add([Record("t", 0, 0, 0, b"a", b"1", ()), Record("t", 0, 1, 0, b"b", b"1", ())])
    index.add([Record("t", 1, 0, 0, b"c", b"1", ())])
    assert len(index.page(0)) == 3
    index.remove_before(0, 1)
    assert (len(index), index.page(0)) == (2, [Place(0, 1), Place(1, 0)])

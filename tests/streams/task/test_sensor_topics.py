"""An app gives the same results and errors, whether it joins small batches to runs or not."""

import msgspec
import pytest
from support.packed_topics import with_packs
from support.untidy_logs import MALFORMED, UNTIDY, same_without_runs, untidy_batches

from zbroker import Record
from zbroker.errors import AppFailed
from zbroker.protocol.batch import encode_batch, read_header
from zbroker.protocol.chunks import Batch
from zbroker.streams import App, total


def describe(record: Record):
    return repr(msgspec.structs.astuple(record))


def copy(batches):
    app = App("app")
    app.stream("in", deserializer=bytes).map(describe).to("out")
    with app.simulate() as test:
        log = test.broker.logs["in"][0]
        log.batches += [Batch(batch, 0, read_header(batch)) for batch in batches]
        log.end = log.batches[-1].header.next_offset
        test.crash()
        try:
            test.finish()
        except AppFailed as error:
            return str(error), test.broker.logs["out"][0].end
        return test.read("out")


@pytest.mark.parametrize("seed", range(len(UNTIDY)))
def test_untidy_batches(seed):
    batches = untidy_batches(seed, UNTIDY)
    found = same_without_runs(lambda: copy(batches))
    assert len(found) > 100
    assert copy(with_packs(batches)) == found


def test_loose_packs():
    assert len(same_without_runs(lambda: copy(untidy_batches(1, ["nil", "1970"])), loose=True)) > 100


@pytest.mark.parametrize("kind", MALFORMED)
def test_an_app_stops_at_the_malformed_batch(kind):
    error, _ = same_without_runs(lambda: copy(untidy_batches(1, [kind, kind])))
    assert "malformed" in error


def test_a_deletion_between_plain_records_still_removes_a_row_of_a_table():
    writer = App("writer")
    writer.stream("in").aggregate(n=total()).to_table("totals")
    with writer.simulate() as test:
        test.send("in", 100, "a")
        _, (row,) = test.broker.logs["totals"][0].batches[-1].records(0)

    def read():
        app = App("app")
        app.stream("totals").key(lambda _: "all").aggregate(n=total("n")).to_table("out")
        with app.simulate() as test:
            plain = [(0, b"b", b'{"n": 1}', ())] * 10
            for records in ([(0, b"a", b'{"n": 100}', row.headers)], [*plain, (0, b"a", None, ()), *plain]):
                for record in records:
                    batch = encode_batch([record], base_timestamp=test.now, max_timestamp=test.now)
                    test.broker.append("totals", 0, batch, test.now)
                test.run()
            return [record.value["n"] for record in test.rows("out")]

    assert same_without_runs(read) == [20]

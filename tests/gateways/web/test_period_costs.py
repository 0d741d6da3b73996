"""For every reader, a period costs the node what it holds, and has the late upload."""

import asyncio
from itertools import takewhile
from operator import itemgetter

import psutil
import pytest
from gateways.web.test_periods import END, PERIOD, START, YEAR_2036, read_pages, read_period
from operations.console.conftest import console, visitor  # noqa: F401  (fixtures)
from support.patience import PATIENCE

import zbroker
from zbroker import Consumer, Producer
from zbroker.client.logger import log
from zbroker.data.archive.log_reader import PIECE_BYTES
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.query import Query
from zbroker.operations.console.reading import export
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.keyless("test_rights.py has the logins")

TOPIC = "runs"
BATCHES = 150
VALUE = b'{"n": 1, "text": "%b"}' % (b"x" * 100_000)
SIZE = 2 * BATCHES * len(VALUE)
WANTED = [0, 1, 2 * BATCHES + 2]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A clock is wrong in every other batch of the later records."""
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}) as running:
        running.admin.create_topic(TOPIC, 1, segment_size="8MiB")
        later = ([END + number, [5, YEAR_2036, END, END][number % 4]] for number in range(BATCHES))
        with Producer(running.servers) as producer:
            for times in [START, START + 1], *later, [START + 2]:
                producer.send_many(TOPIC, [VALUE] * len(times), timestamps=times).result()
        # The node tries to pack each sealed segment. Those reads count too, and so do its child's when that ends.
        process = psutil.Process(running.pid)
        wait_for(process.children, PATIENCE, "the packing process")
        wait_for(lambda: not process.children(), PATIENCE, "the end of the packing process")
        yield running


@pytest.fixture(scope="module")
def servers(node):
    return node.servers


@pytest.fixture
def cheaply(node):
    """Returns the result of a reader's second read, after checking what the node has read for it."""

    def run(read, fixed_cost=0):
        first = read()
        before = psutil.Process(node.pid).io_counters().read_chars
        assert read() == first
        assert psutil.Process(node.pid).io_counters().read_chars - before < SIZE / 8 + fixed_cost
        return first

    return run


def test_a_consumer(servers, cheaply):
    assert cheaply(lambda: read_period(Consumer, servers, TOPIC)) == WANTED


def test_the_search_behind_the_stop_of_a_group(servers, cheaply, caplog):
    def read():
        with Consumer(servers, TOPIC, group="g", start=("time", START), until=("time", END), auto_commit=False) as own:
            return [record.offset for record in own]

    assert cheaply(read) == WANTED[:2]
    log.flush(30)
    assert f"the first at offset {WANTED[2]};" in caplog.text


def test_a_query(servers, cheaply):
    def read():
        sql = f"select _offset from {TOPIC} order by 1"
        return zbroker.query(sql, servers=servers, start=PERIOD["from_"], until=PERIOD["until"]).fetchall()

    # A query converts a whole piece at a time, and also reads a sample of the newest records, for their fields.
    assert cheaply(read, 2 * PIECE_BYTES) == [(offset,) for offset in WANTED]


def test_pages(caller, cheaply):
    assert cheaply(lambda: read_pages(caller, TOPIC, **PERIOD)[0]) == WANTED


def test_a_stream(caller, cheaply):
    def read():
        with caller.follow(TOPIC, None, **PERIOD) as stream:
            return [event.data["offset"] for event in takewhile(lambda one: one.name != "end", iter(stream.next, None))]

    assert cheaply(read) == WANTED


def test_a_plot(visitor, cheaply):  # noqa: F811
    def read():
        with visitor.stream("topic", name=TOPIC, plot="true", field="n", period=f"{START}-{END}") as events:
            return events.next("plot", itemgetter("done"))["counts"]["plotted"]

    assert cheaply(read) == len(WANTED)


def test_an_export_behind_a_record_from_the_future(node, servers, cheaply):
    node.admin.create_topic("ahead", 1)
    with Producer(servers) as producer:
        for time in YEAR_2036, *[START] * BATCHES, END:
            producer.send("ahead", VALUE, timestamp=time).result()

    async def read():
        async with ConsoleClient([servers], 30, None, "test") as client:
            return b"".join([lines async for lines in export(client, Query("ahead", seek="time", at=str(END)))])

    assert cheaply(lambda: asyncio.run(read()).count(b"\n")) == 2

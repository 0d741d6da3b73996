"""The natural call with values of NumPy and pandas, or from a process pool, is right or refused."""

import subprocess
import sys
from time import tzset

import pytest
from support.fakebroker import FakeBroker
from support.patience import PATIENCE
from support.tools import missing

from zbroker import Consumer, InvalidRequest, Producer, SerializationError
from zbroker.client.admin.admin import parse_offset_spec
from zbroker.client.consumer.consumer_settings import parse_start
from zbroker.client.logger import log
from zbroker.client.serializers import deserializer, make_serializer

START = 1_700_000_000_000
POOL = """
import concurrent.futures, multiprocessing, sys
from zbroker import Producer

producer = Producer(sys.argv[1], linger_ms=60_000)

def send(number):
    producer.send("t", str(number))

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[2])
    with context.Pool(2) as pool:
        pool.map(send, range(20))
    with concurrent.futures.ProcessPoolExecutor(2, context) as pool:
        list(pool.map(send, range(20, 40)))
"""


@pytest.fixture
def pandas():
    try:
        return __import__("pandas")
    except ImportError:
        missing("pandas is not installed")


@pytest.fixture
def broker():
    with FakeBroker({"t": 1}) as broker:
        yield broker


def stored(broker):
    with Consumer(broker.server, "t", start="earliest", until_end=True) as consumer:
        return list(consumer)


@pytest.mark.parametrize("given", ["ab", b"ab", bytearray(b"ab"), 17])
@pytest.mark.parametrize("name", ["values", "keys", "timestamps"])
def test_one_item_is_not_taken_for_many(broker, name, given):
    with (
        Producer(broker.server, serializer="json") as producer,
        pytest.raises(InvalidRequest, match=f"{name} is a list"),
    ):
        producer.send_many("t", **{"values": [1, 2], name: given})


def test_errors_advise_what_helps(broker):
    with Producer(broker.server, serializer="json") as producer:
        with pytest.raises(InvalidRequest, match="use `send`"):
            producer.send_many("t", {"celsius": 1})
        with pytest.raises(SerializationError, match="key_serializer"):
            producer.send("t", 1, key=17)
        with pytest.raises(SerializationError, match=r"str\(\)$"):
            producer.send("t", 1, headers={"attempt": 2})


@pytest.mark.tools
def test_a_frame_is_sent_as_the_errors_advise(broker, pandas):
    frame = pandas.DataFrame({"oven": ["a", "b"], "n": [0, 1]})
    times = pandas.to_datetime([START, START + 1], unit="ms").to_numpy()
    with Producer(broker.server, serializer="json") as producer:
        with pytest.raises(InvalidRequest, match="to_dict"):
            producer.send_many("t", frame)
        with pytest.raises(InvalidRequest, match="tz_localize"):
            producer.send_many("t", frame.n, timestamps=times)
        with pytest.raises(InvalidRequest, match="NaT"):
            producer.send("t", 1, timestamp=pandas.NaT)
        zoned = pandas.DatetimeIndex(times).tz_localize("UTC")
        producer.send_many("t", frame.to_dict("records"), frame.oven, timestamps=zoned)
        producer.send("t", pandas.NA, partition=frame.n.min(), timestamp=frame.n.max() + START)
    assert [(record.key, record.value, record.timestamp) for record in stored(broker)] == [
        (b"a", b'{"oven":"a","n":0}', START),
        (b"b", b'{"oven":"b","n":1}', START + 1),
        (None, b"null", START + 1),
    ]


@pytest.mark.tools
@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_values_are_encoded_like_pythons_own(pandas, form):
    samples = pandas.Series([1.5, 2.5]).to_numpy()
    time = pandas.Timestamp("2026-03-03 12:00")
    value = [samples, samples.mean(), samples.any(), time, time.to_numpy(), time - time, pandas.NaT, pandas.NA]
    expected = [[1.5, 2.5], 2.0, True, "2026-03-03T12:00:00", "2026-03-03T12:00:00", "P0D", None, None]
    assert deserializer(form)(make_serializer(form, "value")(value)) == expected


@pytest.mark.processes
@pytest.mark.parametrize("method", ["fork", pytest.param("spawn", marks=pytest.mark.long)])
def test_a_pools_workers_send_their_last_records(broker, tmp_path, method):
    script = tmp_path / "convert.py"
    script.write_text(POOL)
    subprocess.run([sys.executable, script, broker.server, method], check=True, timeout=PATIENCE)
    assert sorted(int(record.value) for record in stored(broker)) == list(range(40))


def test_a_generator_may_yield_one_object_again(broker):
    def changing(item):
        for number in b"ab":
            item[0] = number
            yield item

    with Producer(broker.server, serializer="json") as producer:
        producer.send_many("t", changing([0]), changing(bytearray(1)))
    assert [(record.key, record.value) for record in stored(broker)] == [(b"a", b"[97]"), (b"b", b"[98]")]


@pytest.mark.parametrize("keys", [None, ["a", "b"]])
def test_matching_a_set_by_position_warns(broker, caplog, keys):
    with Producer(broker.server) as producer:
        producer.send_many("t", {"a", "b"}, keys)
    log.flush(PATIENCE)
    assert ("a set has no order" in caplog.text) == bool(keys)


def test_an_async_callback_is_reported(broker, caplog):
    async def callback(*_):
        pass

    with Producer(broker.server) as producer:
        producer.send("t", "a", on_delivery=callback)
    log.flush(PATIENCE)
    assert "async on_delivery was not run" in caplog.text


@pytest.fixture
def two_hours_east():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EET-2")
        tzset()
        yield
    tzset()


@pytest.mark.tools
@pytest.mark.usefixtures("two_hours_east")
@pytest.mark.parametrize("parse", [parse_start, parse_offset_spec])
def test_consumers_and_admins_read_times_alike(pandas, parse):
    assert parse(pandas.Timestamp("2023-11-15 00:13:20")) == ("time", START)
    assert parse(pandas.Timestamp("2004-06-01 00:00:00.001Z")) == ("time", 1_086_048_000_001)
    assert parse(("time", pandas.Series([START]).max())) == ("time", START)
    with pytest.raises(InvalidRequest, match="NaT"):
        parse(pandas.NaT)

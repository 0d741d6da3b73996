"""Stream apps as the console gets them: where their late and failed records are, and what a forged progress costs."""

import tracemalloc

import msgspec
import pytest

from zbroker import Producer
from zbroker.streams import App, count, tumbling
from zbroker.streams.admin import AppAdmin
from zbroker.streams.task.partition import RemotePartition
from zbroker.streams.worker.host import ClusterHost
from zbroker.streams.worker.registry import write_record

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def apps(servers, tmp_path_factory):
    """The admin of a cluster in which the app `climate` has had one late and one failed record."""
    with AppAdmin(servers) as admin:
        for name in ("readings", "counts", "bad", "tardy"):
            admin.create_topic(name)
        with Producer(servers) as producer:
            for second, value in ((0, "{}"), (60, "{}"), (1, "{}"), (61, "no JSON")):
                producer.send("readings", value, "oven", timestamp=1_700_000_000_000 + 1000 * second)
        app = App("climate", servers, on_error="bad", state_dir=tmp_path_factory.mktemp("state"))
        app.stream("readings").window(tumbling("10s"), late="tardy").aggregate(n=count()).to("counts")
        app.run(until_end=True)
        yield admin


def test_the_first_page_gets_late_and_failed_records_with_their_topics(apps, visitor):
    with visitor.stream("mesh") as events:
        (task,) = events.next("apps")[0]["tasks"]
    assert (task["late"], task["late_topics"], task["failed"], task["error_topics"]) == ("1", ["tardy"], "1", ["bad"])


FORGED = {
    "at most 1,048,576 are read": lambda: {"positions": {str(n): ["readings", "", 0, 0] for n in range(200_000)}},
    "more than 32 times": lambda: {"positions": {str(n): ["readings", "", 0, 0] for n in range(5000)}},
    "has no partition 1": lambda: {"positions": {str(n): ["readings", "", n, 0] for n in range(5000)}},
    "at most 8,000 are read": lambda: {"late_topics": ["a"] * 100_000},
    "xxx": lambda: {"clocks": dict.fromkeys(map(str, range(400_000)), ()), "waiting": "x" * 1_000_000},
}


@pytest.mark.parametrize("sentence", FORGED)
def test_a_forged_progress_costs_few_requests_and_little_memory(apps, monkeypatch, sentence):
    (log,) = (topic.name for topic in apps.topics() if topic.name.endswith(".commits"))
    write_record(ClusterHost(apps), log, 0, b"progress", msgspec.msgpack.encode(FORGED[sentence]()))
    asked, offsets = [], RemotePartition.offsets
    monkeypatch.setattr(RemotePartition, "offsets", lambda one, *more: asked.append(one) or offsets(one, *more))
    tracemalloc.start()
    try:
        (task,) = apps.describe_app("climate").tasks
        assert tracemalloc.get_traced_memory()[1] < 32 << 20
    finally:
        tracemalloc.stop()
    assert sentence in task.waiting
    assert len(task.waiting) <= 8000
    assert len(asked) <= 3

"""Records and groups through the console's HTTP side: what people complain of in other consoles."""

from __future__ import annotations

import http.client
import itertools
import subprocess
import sys
from typing import Any

import msgpack
import pytest
from operations.console.visitors import Visitor
from support.patience import PATIENCE
from support.unreadable import store_undecodable

from zbroker import Admin, Consumer, Producer
from zbroker.client.producer.partitioner import partition_of
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.slow


def values(page: Any) -> list[int]:
    return [int(row["value"]["text"]) for row in page["rows"]]


def fill(producer: Producer, topic: str, numbers: range) -> None:
    for number in numbers:
        producer.send(topic, str(number), f"k{number}", timestamp=1000 * number)
    producer.flush(PATIENCE)


def test_64_bit_numbers_are_not_rounded(visitor: Visitor, producer: Producer, topic: str) -> None:
    producer.send(topic, b'{"n":18446744073709551615,"f":0.10}', msgpack.packb([2**63 - 1])).result(PATIENCE)
    record = visitor.get("record", name=topic, partition=0, offset=0).json
    assert record["value"][0]["text"] == '{\n  "n": 18446744073709551615,\n  "f": 0.10\n}'
    assert (record["row"]["key"]["text"], record["row"]["offset"]) == ("[9223372036854775807]", "0")


@pytest.mark.smoke
def test_each_seek_and_each_page(visitor: Visitor, admin: Admin, producer: Producer, topic: str) -> None:
    admin.alter_topic(topic, partitions=3)
    fill(producer, topic, range(500))
    seen, before = [], ""
    while (page := visitor.page(topic, before=before))["rows"]:
        seen += values(page)
        before = "_".join(f"{one['partition']}-{one['first']}" for one in page["ranges"])
    assert seen == list(range(499, -1, -1))
    assert values(visitor.page(topic, seek="oldest")) == list(range(200))
    assert values(visitor.page(topic, seek="time", at=449_500)) == list(range(450, 500))
    first = visitor.page(topic, seek="offset", at=17, partition=2)["rows"][0]
    assert (first["partition"], first["offset"]) == ("2", "17")
    assert not visitor.page(topic, seek="offset", at=2**63 - 1)["rows"]


def test_a_search_reads_the_keys_partition_and_says_so(
    visitor: Visitor, admin: Admin, producer: Producer, topic: str
) -> None:
    admin.alter_topic(topic, partitions=4)
    home = partition_of(b"k7", 4)
    producer.send(topic, "-1", "k7", partition=(home + 1) % 4, headers=[("unit", b"EUR")])
    fill(producer, topic, range(3000))
    page = visitor.page(topic, key="k7")
    assert values(page) == [-1, 7]
    page = visitor.page(topic, key="k7", partition=str(home))
    assert values(page) == [7]
    read = [(int(one["partition"]), int(one["first"]), int(one["next"])) for one in page["ranges"]]
    assert read == [(home, 0, admin.offsets(topic)[home])]
    assert values(visitor.page(topic, key="6b 37", encoding="hex", partition="all")) == [-1, 7]
    assert values(visitor.page(topic, contains="unit=EUR")) == [-1]


@pytest.mark.smoke
def test_a_filter_is_data(visitor: Visitor, producer: Producer, topic: str) -> None:
    """Kafka UI ran its filters as scripts (CVE-2023-52251)."""
    texts = ["(a+)+$", ".*", "__import__('os')._exit(1)"]
    producer.send_many(topic, [*texts, "a" * 100 + "!"]).result(PATIENCE)
    for text in texts:
        assert [row["value"]["text"] for row in visitor.page(topic, contains=text)["rows"]] == [text]


def test_a_large_value_is_cut_until_it_is_asked_for(visitor: Visitor, producer: Producer, topic: str) -> None:
    producer.send(topic, value := "€" * 50_000).result(PATIENCE)
    assert visitor.page(topic)["rows"][0]["value"] == {
        "form": "text",
        "text": "€" * 1365,
        "size": "150000",
        "cut": True,
    }
    place = {"name": topic, "partition": 0, "offset": 0}
    assert visitor.get("record", **place, whole="true").json["value"][0]["text"] == value
    download = visitor.get("record", **place, download="value")
    assert download.body == value.encode()
    assert download.headers["content-disposition"].startswith("attachment")


def test_a_tail_shows_the_end_of_a_burst_and_counts_the_rest(visitor: Visitor, producer: Producer, topic: str) -> None:
    with visitor.records(topic, live="true") as events:
        events.page()
        fill(producer, topic, range(12_600))
        shown, skipped = [], 0
        while 12_599 not in shown:
            update = events.next("tail")
            shown, skipped = values(update) + shown, skipped + int(update["skipped"])
    assert shown[:200] == list(range(12_599, 12_399, -1))
    assert 0 < skipped == 12_600 - len(shown)


def test_a_tail_resumes_without_gap_or_repeat(visitor: Visitor, admin: Admin, producer: Producer, topic: str) -> None:
    with visitor.records(topic, live="true", contains="7") as events:
        events.page()
        fill(producer, topic, range(10))
        assert values(events.next("tail", values)) == [7]
    fill(producer, topic, range(10, 30))
    with visitor.records(topic, live="true", contains="7", last_id=events.last_id) as events:
        assert values(events.next("tail")) == [27, 17]
    fill(producer, topic, range(30, 50))
    admin.delete_records(topic, 0, 40)
    with visitor.records(topic, live="true", contains="7", last_id=events.last_id) as events:
        assert events.next("note") == "partition 0: offsets 30 to 39 were deleted"
        assert values(events.next("tail", values)) == [47]


def test_a_tail_notices_new_partitions_and_a_deleted_topic(visitor: Visitor, admin: Admin, topic: str) -> None:
    with visitor.records(topic, live="true") as events:
        events.page()
        admin.alter_topic(topic, partitions=2)
        assert len(events.page()["ranges"]) == 2
        admin.delete_topic(topic)
        assert events.next("problem")["error"]["code"] == "unknown_topic"


def test_a_compacted_topic(visitor: Visitor, admin: Admin, producer: Producer, topic: str) -> None:
    admin.alter_topic(topic, cleanup="compact", min_dirty=1, segment_age="1ms")
    producer.send_many(topic, map(str, range(20_001)), ["first"] + ["other"] * 20_000).result(PATIENCE)
    wait_for(lambda: admin.describe_topic(topic).partitions[0].size < 50_000, PATIENCE)
    wait_for(lambda: values(visitor.page(topic)) == [20_000, 0], PATIENCE)
    assert visitor.get("record", name=topic, partition=0, offset=5).json["code"] == "offset_out_of_range"


def test_a_malformed_batch_is_named_and_fails_an_export(
    visitor: Visitor, servers: str, producer: Producer, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(producer, topic, range(1))
    store_undecodable(servers, topic, timestamp=0)
    fill(producer, topic, range(2, 3))
    with visitor.records(topic) as events:
        assert "offsets 1 to 1 cannot be read (the records at offsets 1 to 1 are malformed" in events.next("note")
        assert values(events.page()) == [2, 0]
    with pytest.raises(http.client.IncompleteRead):
        visitor.get("export", name=topic)
    # Some proxies ask by HTTP/1.0, in which a cut connection looks like the end of the file.
    monkeypatch.setattr(http.client.HTTPConnection, "_http_vsn_str", "HTTP/1.0")
    assert visitor.get("export", name=topic).body.splitlines()[-1].startswith(b"this export is incomplete")


def test_an_app_that_cannot_be_read_breaks_no_page(visitor: Visitor, admin: Admin, producer: Producer) -> None:
    registry = admin.create_topic("_streams.broken.pipelines").name
    producer.send(registry, "no JSON", "key").result(PATIENCE)
    with visitor.stream("groups") as events:
        assert "app broken cannot be read" in events.next("apps")[0]["error"]["message"]
    admin.delete_topic(registry)


def test_null_and_empty_survive_produce_and_export(visitor: Visitor, admin: Admin, servers: str, topic: str) -> None:
    headers = [["a", "null", ""], ["a", "text", ""]]
    visitor.post("produce", name=topic, key=["text", ""], value=["null", ""], headers=headers)
    visitor.post("produce", name=topic, value=["text", ""])
    visitor.post("produce", name=topic, key=["hex", "00 ff"], value=["msgpack", "[9007199254740993]"])
    export, copy = visitor.get("export", name=topic), admin.create_topic(f"{topic}-copy").name
    assert export.headers["content-disposition"] == f'attachment; filename="{topic}.jsonl"'
    command = [sys.executable, "-m", "zbroker", "produce", copy, "--json", "--servers", servers]
    subprocess.run(command, input=export.body, check=True)
    with Consumer(servers, copy, start="earliest", until_end=True) as consumer:
        assert [(one.key, one.value, one.headers) for one in consumer] == [
            (b"", None, (("a", None), ("a", b""))),
            (None, b"", ()),
            (b"\x00\xff", msgpack.packb([2**53 + 1]), ()),
        ]


def test_a_reset_commits_what_the_dry_run_showed(
    visitor: Visitor, admin: Admin, producer: Producer, topic: str
) -> None:
    admin.reset_group(topic, "earliest", [topic])
    fill(producer, topic, range(10))
    for to, at, after in [("earliest", "", "0"), ("time", "3500", "4"), ("offset", "6", "6"), ("latest", "", "10")]:
        (plan,) = visitor.post("plan-reset", name=topic, to=to, at=at).json
        assert (plan["before"], plan["after"]) == ("0", after)
    fill(producer, topic, range(5))
    assert visitor.post("reset-group", name=topic, offsets=[[topic, "0", "10"]]).status == 200
    assert "no offset 99" in visitor.post("reset-group", name=topic, offsets=[[topic, "0", "99"]]).json["message"]
    assert admin.describe_group(topic).offsets[0].offset == 10


def test_a_topic_is_deleted_only_with_its_name_typed(visitor: Visitor, admin: Admin, topic: str) -> None:
    for typed, stays in (("yes", True), (topic, False)):
        visitor.post("delete-topic", name=topic, typed=typed)
        assert (topic in [one.name for one in admin.topics()]) == stays


def test_nonsense_gets_a_sentence(visitor: Visitor, admin: Admin, topic: str) -> None:
    admin.reset_group(topic, "earliest", [topic])
    for text in ("-1", "²", "9" * 30, '"\r\nx: y', "\x00"):
        answers = [
            *(
                visitor.get("export", **{"name": topic, "seek": "time", "at": 0, field: text})
                for field in ("name", "partition", "at")
            ),
            visitor.get("record", name=topic, partition=0, offset=text),
            visitor.post("produce", name=topic, value=["text", ""], partition=text),
            visitor.post("reset-group", name=topic, offsets=[[topic, text, text]]),
            visitor.post("drain", name=text),
        ]
        assert [(one.status, bool(one.json["message"])) for one in answers] == [(400, True)] * len(answers), text
    for name, value in itertools.product(("name", "self", "partitions"), ([], 2**70, None)):
        assert visitor.post("create-topic", name="never", settings={name: value}).json["code"] == "invalid_setting"
    for body in (b"[" * 100_000, b"\xff", b'{"name": "\\ud800"}'):
        assert visitor.ask("POST", "/api/drain", body).status == 400

"""The routes, at a real node without keys."""

import asyncio
import contextlib
import itertools
import json
import os
import re
import shlex
import socket
import subprocess
from pathlib import Path
from unittest.mock import AsyncMock
from urllib.parse import urlencode

import msgpack
import msgspec
import pytest
import requests
from gateways.web.callers import parse_events
from support.patience import PATIENCE
from support.rows import send_all, update, version
from support.tools import need
from support.void import discard_results

from zbroker import Producer
from zbroker.client.cluster_wait import is_cluster_away
from zbroker.errors import TopicRestoring
from zbroker.gateways.reading.positions import Gap
from zbroker.gateways.web import pages
from zbroker.gateways.web.bodies import BODY_BYTES_MAX
from zbroker.gateways.web.login import Login, closing
from zbroker.gateways.web.parameters import CHOICES, Parameters, parse_choices
from zbroker.gateways.web.problems import HttpError
from zbroker.gateways.web.streams import Stream
from zbroker.shared.security.keys import cluster_key

pytestmark = pytest.mark.keyless("test_rights.py has the logins")

START = 1_700_000_000_000


@pytest.fixture
def spread(admin, producer, topic):
    """A topic of three partitions with the numbers 0 to 59, a second apart."""
    admin.alter_topic(topic, partitions=3)
    for number in range(60):
        producer.send(topic, b'{"n": %d}' % number, b"k%d" % (number % 5), number % 3, START + 1000 * number)
    producer.flush()
    return topic


def numbers(values):
    return [value["n"] for value in values]


# Writing ---


def test_a_posted_value_is_stored_as_it_came(caller, topic):
    assert caller.post(topic, b"a=1&b=%20\n", key=b"\xff k", timestamp=START) == {"partition": 0, "offset": 0}
    assert caller.page(topic)["records"] == [
        {
            "topic": topic,
            "partition": 0,
            "offset": 0,
            "timestamp": START,
            "key_base64": "/yBr",
            "value": "a=1&b=%20\n",
            "headers": [],
        }
    ]


@pytest.mark.parametrize("join", [lambda lines: "\n".join(lines) + "\n", lambda lines: f"[{','.join(lines)}]"])
def test_many_records_each_have_an_outcome(caller, topic, join):
    lines = ['{"value": {"n": 1}, "headers": {"unit": "C"}}', '{"key": "a", "value": null, "partition": 0.0}']
    answer = caller.ask("POST", f"/topics/{topic}/records", join(lines))
    assert answer.json == {"outcomes": [{"partition": 0, "offset": 0}, {"partition": 0, "offset": 1}]}

    mixed = ['{"celsius": 3}', '{"value": "x"}', '{"value": "y", "partition": 7}']
    answer = caller.ask("POST", f"/topics/{topic}/records", join(mixed))
    assert answer.status == 400
    assert "1 of 3 records were stored" in answer.json["detail"]
    codes = [outcome.get("error", {}).get("code") for outcome in answer.json["outcomes"]]
    assert codes == ["invalid_request", None, "unknown_partition"]
    assert caller.values(topic) == [{"n": 1}, None, "x"]


def test_a_record_that_the_topic_refuses_is_422(caller, admin, topic):
    admin.create_topic(f"{topic}.table", 1, cleanup="compact")
    answer = caller.ask("POST", f"/topics/{topic}.table", b"without a key")
    assert (answer.status, answer.json["code"]) == (422, "invalid_record")


REFUSED = [
    ("POST", "/topics/missing", 404, "no topic"),
    ("POST", "/topics/a%20b", 400, "topic name"),
    ("POST", "/topics/__groups", 400, "system's own"),
    ("POST", "/topics/{}?partition=9", 404, "partition"),
    ("POST", "/topics/{}?timestamp=1700000000", 400, "looks like seconds"),
    ("POST", "/topics/{}?kye=a", 400, "expected key, partition, timestamp"),
    ("POST", "/topics/{}?key=a&key=b", 400, "2 values"),
    ("GET", "/topics/{}", 405, "/records"),
    ("GET", "/topics/{}/records?filter=a+%3E", 400, "filter"),
    ("GET", "/topics/{}/records?from=1h", 400, "-1h"),
    ("GET", "/topics/{}/records?from=1700000000000", 400, "a time is written"),
    ("GET", "/topics/{}/records?from=p0_zz", 400, "`next`"),
    ("GET", "/topics/{}/records?from=p0", 400, "another topic"),
    ("GET", "/events?topic={}&until=2999-01-01", 400, "future"),
    ("GET", "/topics/{}/records?limit=10001", 400, "1 to 10000"),
    ("GET", "/events", 400, "name a topic"),
    ("GET", "/events?topic=missing", 404, "no topic"),
    ("GET", "/tables/{}/a", 400, "not a table"),
    ("GET", "/tables/missing/a", 404, "create it"),
    ("GET", "/nothing", 404, "openapi.json"),
]


def test_bad_requests_get_their_status_and_cause(caller, topic):
    for method, path, status, cause in REFUSED:
        answer = caller.ask(method, path.format(topic))
        assert (answer.status, answer.headers["content-type"]) == (status, "application/problem+json"), path
        assert cause in answer.json["detail"], path
    assert caller.values(topic) == []


def test_large_requests_are_refused(caller, admin, topic):
    admin.alter_topic(topic, max_batch="64KiB")
    path = f"/topics/{topic}"
    for body in (bytes(100_000), bytes(BODY_BYTES_MAX + 1), iter([bytes(1 << 20)] * 9)):
        assert caller.ask("POST", path, body).status == 413
    assert caller.ask("POST", f"{path}/records", b'{"value": ""}\n' * 10_001).status == 413
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: {1 << 40}\r\n\r\n"
    assert caller.raw(head.encode()).startswith(b"HTTP/1.1 413")
    assert caller.raw(b"GET /topics HTTP/1.1\r\n" + b"a: b\r\n" * 300).startswith(b"HTTP/1.1 431")
    assert caller.ask("POST", path, b"x", {"Content-Encoding": "gzip"}).status == 415
    assert caller.values(topic) == []


# Clients ---


def test_the_habits_of_small_devices(caller, topic):
    start = f"POST /topics/{topic} HTTP/1.".encode()
    old = start + b"0\r\nContent-Length: 1\r\n\r\n1"
    kept_alive = start + b"1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n2\r\n"
    chunked = (
        start + b"1\nHost: localhost\nConnection: close\nTransfer-Encoding: chunked\n\n1\r\n3\r\n1\r\n4\r\n0\r\n\r\n"
    )
    assert caller.raw(old + b"\r\n").endswith(b'{"partition":0,"offset":0}\n')
    assert caller.raw(old, finish=True).endswith(b'{"partition":0,"offset":1}\n')
    assert caller.raw(kept_alive + chunked).count(b"HTTP/1.1 200") == 2
    with socket.create_connection(("127.0.0.1", caller.port), PATIENCE) as connection:
        connection.sendall(start + b"1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 100")
        connection.sendall(b"5")
        assert connection.recv(100).startswith(b"HTTP/1.1 200")
    assert caller.values(topic) == [1, 1, 2, 34, 5]

    stream = caller.raw(f"GET /events?topic={topic}&from=earliest&limit=1 HTTP/1.0\r\n\r\n".encode())
    assert stream.partition(b"\r\n\r\n")[2].startswith(b"id: "), "HTTP/1.0 has no chunks"


def test_a_body_without_its_true_length_is_not_stored(caller, topic):
    value = "21.5 °C".encode()
    for http_version in ("1.0", "1.1"):
        head = f"POST /topics/{topic} HTTP/{http_version}\r\nHost: localhost\r\n".encode()
        assert caller.raw(head + b"\r\n" + value, finish=True).startswith(b"HTTP/1.1 411")
        for length, body in [(2, value), (7, value), (12, '{"unit":"°C"}'.encode())]:
            answer = caller.raw(head + b"Content-Length: %d\r\n\r\n%b" % (length, body), finish=True)
            assert b"counts bytes" in answer, (version, length)
    assert caller.post(topic, b"")["offset"] == 0


def test_a_whole_url_and_an_offer_of_http_2_are_served(caller, topic):
    def post(host, more=""):
        head = f"POST http://{host}/topics/{topic}?key=a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n{more}"
        return caller.raw(f"{head}\r\n1".encode(), finish=True)

    assert post(f"127.0.0.1:{caller.port}").endswith(b'"offset":0}\n')
    assert post("localhost", "Connection: Upgrade\r\nUpgrade: h2c\r\n").endswith(b'"offset":1}\n')
    assert post("stranger.example").startswith(b"HTTP/1.1 403")


def test_a_body_that_is_cut_off_is_not_stored(caller, topic):
    caller.raw(f"POST /topics/{topic} HTTP/1.0\r\nContent-Length: 10\r\n\r\n12345".encode(), finish=True)
    assert caller.post(topic, b"")["offset"] == 0


def test_the_curl_lines_of_the_docs(web, topic):
    text = (Path(__file__).parents[3] / "docs/guides/live-pages.md").read_text(encoding="utf-8")
    text = text.replace("localhost:5580", web.url).replace("ovens", topic)
    post, follow = (shlex.split(line) for line in re.findall(r"^\$ curl (.*)", text, re.MULTILINE))

    def curl(*arguments):
        command = [need("curl"), "-sS", "--noproxy", "*", "--fail", *arguments]
        return subprocess.run(command, capture_output=True, check=True, timeout=PATIENCE).stdout

    assert curl(*post) == b'{"partition":0,"offset":0}\n'
    _, record, _ = parse_events(curl(follow[0], f"{follow[1]}&limit=1").splitlines(keepends=True))
    assert record.data["value"] == json.loads(post[1])


def test_requests(web, topic):
    with requests.Session() as session:
        session.trust_env = False
        session.post(f"{web.url}/topics/{topic}", json={"n": 1}).raise_for_status()
        session.post(f"{web.url}/topics/{topic}/records", json=[{"value": {"n": 2}}]).raise_for_status()
        query = {"topic": topic, "from": "earliest"}
        with session.get(f"{web.url}/events", params=query, stream=True, timeout=PATIENCE) as answer:
            records = (json.loads(line[6:]) for line in answer.iter_lines() if line.startswith(b"data: "))
            assert numbers(next(records)["value"] for _ in range(2)) == [1, 2]


def test_fetch_of_node(web, topic):
    program = """
        const [url, topic] = process.argv.slice(1);
        await fetch(`${url}/topics/${topic}`, { method: "POST", body: JSON.stringify({ n: 7 }) });
        const page = await (await fetch(`${url}/topics/${topic}/records`)).json();
        const events = await (await fetch(`${url}/events?topic=${topic}&from=earliest&until=latest`)).text();
        console.log(page.records[0].value.n, events.includes('"value":{"n":7}'));
    """
    command = [need("node"), "--input-type=module", "-e", program, web.url, topic]
    done = subprocess.run(command, capture_output=True, timeout=PATIENCE, env=os.environ | {"NO_COLOR": "1"})
    assert done.stdout == b"7 true\n", done.stderr


# Pages ---


def test_pages_have_every_record_once_in_the_order_of_time(caller, spread):
    found = []
    page = {"next": "earliest", "more": True}
    while page["more"]:
        page = caller.page(spread, from_=page["next"], limit=7)
        found += [record["value"] for record in page["records"]]
    assert numbers(found) == list(range(60))
    caller.post(spread, b'{"n": 60}')
    assert numbers(caller.values(spread, from_=page["next"])) == [60]
    with caller.follow(spread, from_=page["next"]) as stream:
        assert numbers(stream.values(1)) == [60]


def test_the_choices_of_a_page(caller, spread):
    def chosen(**query):
        return numbers(caller.values(spread, **query))

    assert chosen(last=4) == [56, 57, 58, 59]
    assert chosen(last=2, key="k1") == [51, 56]
    assert chosen(last=5, filter="n < 3") == [0, 1, 2]
    assert chosen(from_="2023-11-14T22:13:30Z", until="2023-11-14T22:13:33Z") == [10, 11, 12]
    assert chosen(until="2023-11-14T23:13:33 01:00", last=2) == [11, 12]
    assert chosen(from_=18, partition=1) == [55, 58]
    assert chosen(from_="last-values") == [*range(45, 60)], "each key is in all three partitions"
    assert chosen(from_="latest") == []
    assert {"name": spread, "partitions": 3, "cleanup": "delete"} in caller.get("/topics").json["topics"]


def test_csv_is_safe_and_says_when_it_is_not_complete(caller, producer, topic):
    producer.send(topic, msgpack.packb({"note": "=1+1"}), b"a", timestamp=START)
    producer.send(topic, b'{"late": 2}', timestamp=START).result()
    path = f"/topics/{topic}/records"
    lines = caller.get(path, {"Accept": "text/csv"}).body.decode("utf-8-sig").splitlines()
    assert lines[0].startswith("_key,_timestamp,_partition,_offset,note,")
    assert lines[0].endswith(",late")
    assert lines[1].startswith("a,2023-11-14T22:13:20.000Z,0,0,'=1+1,")
    link = caller.get(path, format="csv", limit=1).headers["link"]
    assert caller.get(path + link[1 : link.index(">")]).body.endswith(b",0,1,2\n")
    producer.send_many(topic, [b""] * 10_000).result()
    answer = caller.get(path, format="csv")
    assert answer.status == 413
    assert "more records" in answer.json["detail"]


def test_csv_has_the_newest_version_of_a_windows_result_and_json_has_all(caller, producer, topic):
    for n in (1, 2):
        producer.send(topic, b'{"n": %d}' % n, b"a", headers=[("zbroker.row", b"7")]).result()
    rows = caller.get(f"/topics/{topic}/records", format="csv").body.splitlines()[1:]
    assert [row.split(b",")[-1] for row in rows] == [b"2"]
    assert len(caller.get(f"/topics/{topic}/records").json["records"]) == 2


def test_last_values_and_csv_have_a_tables_present_rows(servers, caller, topic):
    send_all(servers, topic, update("a", 1), version("a", 2), version("b", 3), version("b", None), version("c", None))
    path = f"/topics/{topic}/records"
    assert [one["value"]["n"] for one in caller.get(path, **{"from": "last-values"}).json["records"]] == [2]
    assert [row.split(b",")[4] for row in caller.get(path, format="csv").body.splitlines()] == [b"n", b"2"]
    assert [(one["key"], one["value"]) for one in caller.get(path, last=2).json["records"]] == [
        ("b", None),
        ("c", None),
    ]


def test_a_slow_search_for_csv_goes_on_and_is_not_called_too_many_records(servers, producer, topic, monkeypatch):
    for _ in range(3):
        producer.send(topic, os.urandom(300_000)).result()  # each takes a fetch
    producer.send(topic, b"found", b"wanted").result()

    async def read(fetch_s):
        monkeypatch.setattr(pages, "monotonic", itertools.count(step=fetch_s).__next__)
        login = Login([servers], PATIENCE, None)
        try:
            choices = parse_choices(Parameters(b"key=wanted", CHOICES), "earliest", START)
            return await pages.read_whole(login, topic, choices)
        finally:
            login.close()
            await asyncio.gather(*closing)

    assert [entry.record.value for entry in asyncio.run(read(pages.SEARCH_S + 1)).entries] == [b"found"]
    with pytest.raises(HttpError, match="has not reached the topic's end"):
        asyncio.run(read(pages.WHOLE_SEARCH_S + 1))


def test_accept_chooses_by_weight_and_then_by_order(caller, topic):
    for accept, chosen in [
        ("text/csv;q=0", "application/json"),
        ("text/csv; q=0.1, application/json", "application/json"),
        ("application/json;q=0.5, TEXT/CSV", "text/csv"),
        ("text/csv, application/json", "text/csv"),
        ("application/json, text/csv;q=x", "application/json"),
        ("application/vnd.kafka.json.v2+json", "application/json"),
    ]:
        assert caller.get(f"/topics/{topic}/records", {"Accept": accept}).headers["content-type"].startswith(chosen)


def test_only_committed_records_are_shown(caller, servers, topic):
    with Producer(servers, transactional_id=topic) as producer, caller.follow(topic) as stream:

        def abort():
            with producer.transaction() as transaction:
                transaction.send(topic, b"aborted").result()
                assert caller.values(topic) == []
                raise LookupError

        with pytest.raises(LookupError):
            abort()
        with producer.transaction() as transaction:
            transaction.send(topic, b"committed")
        assert stream.values(1) == ["committed"]
    page = caller.page(topic, last=2)
    assert [record["value"] for record in page["records"]] == ["committed"]
    assert caller.page(topic, from_=page["next"])["gaps"] == []


# Streams ---


def test_a_stream_goes_on_exactly_from_any_of_its_ids(caller, spread):
    with caller.follow(spread, from_="earliest") as stream:
        events = [stream.first, *(stream.next() for _ in range(60))]
    assert events[0].name == "id"
    for at in (0, 1, 20, 21, 47, 60):
        with caller.follow(spread, events[at].id, from_="earliest", until="latest") as stream:
            *rest, end = (event for event in stream.events if event.name != "id")
        before = [event.data["value"] for event in events[1 : at + 1]]
        assert sorted(numbers(before + [event.data["value"] for event in rest])) == list(range(60))
        assert end.name == "end"
    assert caller.get("/events", {"Last-Event-ID": end.id}, topic=spread).status == 204


def test_a_limit_holds_across_reconnects(caller, spread):
    with caller.follow(spread, from_="earliest", limit=3, key="k0") as stream:
        stream.values(2)
    with caller.follow(spread, stream.last_id, limit=3, key="k0") as stream:
        assert [stream.next().name, stream.next().name] == ["message", "end"]


def test_last_values_come_first_also_after_a_reconnect(caller, producer, topic):
    for key, value in [("a", "a1"), ("b", "b1"), ("c", "c1"), ("a", "a2"), ("c", None), ("d", "d1"), ("d", "d2")]:
        producer.send(topic, value, key).result()
    with caller.follow(topic, from_="last-values") as stream:
        assert stream.values(1) == ["b1"]
    caller.post(topic, b"e1", key="e")
    caller.post(topic, b"e2", key="e")
    with caller.follow(topic, stream.last_id, from_="last-values") as stream:
        assert stream.values(4) == ["a2", "d2", "e1", "e2"]


def test_a_pattern_takes_new_topics_and_partitions_from_their_start(caller, admin, producer, topic):
    with caller.follow(f"{topic}.*", filter="value > 1") as stream:
        admin.create_topic(f"{topic}.a")
        caller.post(f"{topic}.a", b"1")
        caller.post(f"{topic}.a", b"2")
        assert stream.values(1) == [2]
    admin.alter_topic(f"{topic}.a", partitions=2)
    producer.send(f"{topic}.a", b"3", partition=1).result()
    with caller.follow(f"{topic}.*", stream.last_id) as stream:
        assert stream.values(1) == [3]


@pytest.mark.parametrize(
    ("query", "expected"), [({"from_": "earliest", "until": "latest"}, [0, 1]), ({"last": 1}, [1])]
)
def test_a_new_stream_waits_for_a_restore_and_then_sends_what_was_asked_for(
    servers, producer, topic, query, expected, monkeypatch
):
    producer.send_many(topic, [b"0", b"1"]).result()

    async def follow():
        login = Login([servers], PATIENCE, None)
        await login.refresh()
        restored = login.topics[topic]
        login.topics[topic] = msgspec.structs.replace(restored, restoring=True)
        monkeypatch.setattr(login, "refresh", AsyncMock())
        text = urlencode({name.rstrip("_"): value for name, value in query.items()} | {"limit": len(expected)})
        write = AsyncMock()
        with contextlib.closing(
            Stream(login, [topic], parse_choices(Parameters(text.encode(), CHOICES), "latest", 0))
        ) as stream:
            try:
                with pytest.raises(TopicRestoring) as caught:
                    await stream.open()
                assert is_cluster_away(caught.value)
                login.topics[topic] = restored
                await stream.open()
                await stream.run(write)
            finally:
                login.close()
                await asyncio.gather(*closing)
        return b"".join(call.args[0] for call in write.call_args_list)

    assert list(map(int, re.findall(rb'"value":(\d)', asyncio.run(follow())))) == expected


def test_a_stream_with_an_end_says_that_its_topic_was_deleted_while_it_was_away(caller, admin, producer, topic):
    producer.send_many(topic, [b"0", b"1"]).result()
    with caller.follow(topic, from_="earliest", until="latest") as stream:
        assert stream.values(1) == [0]
    admin.delete_topic(topic)
    with caller.follow(topic, stream.last_id, from_="earliest", until="latest") as stream:
        gap = stream.next()
        assert (gap.name, gap.data.get("reason")) == ("gap", "topic_deleted")
        assert stream.next().name == "end"


def test_a_bookmark_whose_record_cannot_be_compared_is_checked_by_its_epoch(web, admin, producer, topic):
    def read(start):
        url = f"http://127.0.0.1:{web.port}/topics/{name}/records"
        return requests.get(url, {"from": start, "limit": 1}, timeout=PATIENCE).json()

    name = admin.create_topic(f"{topic}-state", partitions=1, cleanup="compact").name
    producer.send_many(name, [b"0", b"1"], keys=[b"a", b"b"]).result()
    start, epoch = re.fullmatch(r"(.*)k\w+l(\d+)", read("earliest")["next"]).groups()
    same = read(f"{start}l{epoch}")
    assert (same["gaps"], same["records"][0]["offset"]) == ([], 1)
    lost = read(f"{start}l{int(epoch) + 1}")
    assert (lost["gaps"][0]["reason"], lost["records"][0]["offset"]) == ("diverged", 0)


def test_csv_without_a_limit_is_refused_if_records_are_damaged(monkeypatch):
    gap = Gap("ovens", 0, "damaged", "offsets 3 to 5 are damaged")
    page = pages.Page([], [gap], "p0", has_more=False, is_full=False)
    monkeypatch.setattr(pages, "read_page", AsyncMock(return_value=page))
    with pytest.raises(HttpError, match=r"offsets 3 to 5 are damaged.*`limit`"):
        asyncio.run(pages.read_whole(None, "ovens", parse_choices(Parameters(b""), "earliest", 0)))


def test_results_that_an_app_has_discarded_are_no_gap(caller, admin, producer, topic):
    with caller.follow(topic) as stream:
        first_id = stream.first.id
    producer.send_many(topic, [b"0", b"1", b"2"]).result()
    discard_results(admin, topic, before=2)
    page = caller.page(topic, from_=first_id)
    assert not page.get("gaps")
    assert [record["value"] for record in page["records"]] == [2]
    with caller.follow(topic, first_id) as stream:
        assert stream.next().data["value"] == 2


def test_gaps_are_named(caller, admin, producer, topic):
    with caller.follow(topic) as stream:
        first_id = stream.first.id
    producer.send_many(topic, [b"0", b"1", b"2"]).result()
    admin.delete_records(topic, 0, 2)
    assert caller.page(topic, from_=first_id)["gaps"][0]["reason"] == "deleted"
    with caller.follow(topic, first_id) as stream:
        gap = stream.next()
        assert (gap.name, gap.data["detail"]) == ("gap", "partition 0: offsets 0 to 1 were deleted")
        assert stream.values(1) == [2]
        admin.delete_topic(topic)
        assert stream.next().data["reason"] == "topic_deleted"
        admin.create_topic(topic)
        caller.post(topic, b"new")
        assert stream.next().data["reason"] == "topic_changed"
        assert stream.values(1) == ["new"]
    with caller.follow(topic, gap.id) as stream:
        assert stream.next().data["reason"] == "topic_changed"
        assert stream.values(1) == ["new"]


def test_a_stream_covers_at_most_256_partitions(caller, admin, topic):
    admin.alter_topic(topic, partitions=257)
    assert "at most 256" in caller.get("/events", topic=topic).json["detail"]
    admin.delete_topic(topic)


def test_a_stream_that_is_not_read_holds_up_nobody_and_misses_nothing(caller, producer, topic):
    values = [f"{number}-{'x' * 50_000}" for number in range(200)]
    with caller.follow(topic) as slow, caller.follow(topic) as quick:
        producer.send_many(topic, values).result()
        assert quick.values(len(values)) == values
        assert slow.values(len(values)) == values


# Tables ---


def test_a_table_with_compare_and_set(caller, admin, topic):
    admin.create_topic(f"{topic}.table", 1, cleanup="compact")
    path = f"/tables/{topic}.table/oven/1%FF"
    assert caller.get(path).status == 404
    assert caller.ask("PUT", path, b"1", {"If-Match": "*"}).status == 412
    first = caller.ask("PUT", path, b"220", {"If-None-Match": "*"}).headers["etag"]
    assert caller.ask("PUT", path, b"1", {"If-None-Match": "*"}).status == 412
    answer = caller.get(path)
    assert (answer.json["value"], answer.json["key_base64"], answer.headers["etag"]) == (220, "b3Zlbi8x/w==", first)
    assert caller.get(path, {"If-None-Match": first}).status == 304
    assert caller.ask("PUT", path, b"230", {"If-Match": first}).json == {"partition": 0, "offset": 1}
    assert caller.ask("DELETE", path, None, {"If-Match": first}).json["code"] == "conflict"
    assert caller.ask("DELETE", path, None, {"If-Match": "1"}).status == 200
    assert caller.get(path).status == 404

    admin.delete_topic(f"{topic}.table")
    admin.create_topic(f"{topic}.table", 1, cleanup="compact")
    assert caller.ask("PUT", path, b"other").json["offset"] == 0
    assert caller.ask("PUT", path, b"1", {"If-Match": first}).status == 412


# Strangers' pages, and files ---

FOREIGN = [
    {"Origin": "http://stranger.example"},
    {"Origin": "null"},
    {"Origin": "http://127.0.0.1:1"},
    {"Sec-Fetch-Site": "cross-site"},
    {"Sec-Fetch-Site": "same-site"},
    {"Sec-Fetch-Site": "same-site", "Origin": "http://127.0.0.1", "Host": "127.0.0.1"},  # a proxy has dropped the port
    {"Sec-Fetch-Site": "same-site", "Referer": "http://127.0.0.1/page", "Host": "127.0.0.1"},
    {"Referer": "http://stranger.example/page"},
    {"Host": "stranger.example"},
]


def test_only_allowed_origins_are_served(web, caller, topic):
    for headers in FOREIGN:
        for method, path in [("POST", f"/topics/{topic}"), ("GET", f"/topics/{topic}/records"), ("OPTIONS", "/topics")]:
            answer = caller.ask(method, path, None, headers)
            assert (answer.status, answer.headers["access-control-allow-origin"]) == (403, None), headers
    assert caller.values(topic) == []
    assert caller.ask("POST", f"/topics/{topic}", b"", {"Origin": web.url}).status == 200
    friend = {"Origin": "http://friend.example:8000", "Sec-Fetch-Site": "cross-site"}
    for method, path, status in [("GET", "/topics", 200), ("OPTIONS", "/tables/a/b", 204), ("GET", "/events", 400)]:
        answer = caller.ask(method, path, None, friend)
        assert (answer.status, answer.headers["access-control-allow-origin"]) == (status, friend["Origin"])


def test_static_files_stay_in_their_folder_and_have_no_keys(caller, static):
    (static / "index.html").write_text("<p>hello")
    (static / ".env").write_text("hidden")
    (static.parent / "outside.txt").write_text("outside")
    (static / "link.txt").symlink_to(static.parent / "outside.txt")
    cluster_key(static / "copy.txt").write()
    (static / "saved.txt").write_text((static / "copy.txt").read_text(), encoding="utf-16")
    (static / "tls.pem").write_text("-----BEGIN EC PRIVATE KEY-----\n")
    page = caller.get("/", {"Sec-Fetch-Site": "cross-site"})
    assert (page.body, page.headers["content-type"]) == (b"<p>hello", "text/html; charset=utf-8")
    names = [".env", "../outside.txt", "%2e%2e/outside.txt", "link.txt", "copy.txt", "saved.txt", "tls.pem", "a%00"]
    for name in [*names, "a" * 5000]:
        assert caller.get(f"/{name}").status == 404, name


def test_csv_says_that_it_leaves_out_further_parts_and_json_has_them(caller, producer, topic):
    path = f"/topics/{topic}/records"
    producer.send(topic, b"1", headers={"unit": b"C"}).result()
    assert "zbroker-warning" not in caller.get(path, format="csv").headers
    producer.send(topic, b"2", headers={"zmq.frame": b"\xff"}).result()
    assert caller.get(path, format="csv").headers["zbroker-warning"].endswith("CSV leaves out; format=json has them")
    assert [["zmq.frame", {"base64": "/w=="}]] in [record["headers"] for record in caller.get(path).json["records"]]

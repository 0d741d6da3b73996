"""Values on their way through a page and back."""

import json

import msgpack
import pytest

pytestmark = pytest.mark.keyless("test_rights.py has the logins")

TEXTS = ["340123450000000018", "241408E4", "1.10", "null", '"7"', "true", "", "nan", '{"a":ovf}\0', '{"base64":"AA=="}']


def test_a_page_that_a_browser_posts_back_stores_the_same_bytes(caller, admin, topic):
    records = [{"value": value} for value in (*TEXTS, 21.5, [1.5], None)]
    records.append({"value_base64": "/9j/", "key_base64": "/w=="})
    assert caller.ask("POST", f"/topics/{topic}/records", json.dumps(records)).status == 200
    page = json.loads(caller.get(f"/topics/{topic}/records").body, parse_int=float)
    copy = admin.create_topic(f"{topic}.copy", 1).name
    assert caller.ask("POST", f"/topics/{copy}/records", json.dumps(page)).status == 200
    *texts, picture = caller.page(copy, values="text")["records"]
    assert [record["value"] for record in texts] == [*TEXTS, "21.5", "[1.5]", None]
    assert (picture["key_base64"], picture["value_base64"]) == ("/w==", "/9j/")


def test_streams_that_share_records_get_their_own_form(caller, topic):
    with caller.follow(topic) as decoded, caller.follow(topic, values="text") as stored:
        for _ in range(2):
            caller.post(topic, b"1.10")
            assert (stored.values(1), decoded.values(1)) == (["1.10"], [1.1])


def test_a_new_encoding_reaches_pages_filters_and_open_streams(caller, admin, topic):
    with caller.follow(topic) as stream:
        caller.post(topic, b"21.5")
        assert stream.values(1) == [21.5]
        admin.set_schema(topic, {"type": "number"}, encoding="msgpack", mode="warn")
        caller.ask("POST", f"/topics/{topic}/records", b'[{"value": 5}, {"value": 53}]')
        assert stream.values(2) == [5, 53]
    assert caller.values(topic) == [21.5, 5, 53]
    assert caller.values(topic, filter="value > 50", last=1) == [53]
    assert caller.get(f"/topics/{topic}/records", format="csv").body.endswith(b",53\n")


def test_objects_that_json_cannot_show_survive_being_posted_back(caller, admin, topic):
    admin.set_schema(topic, {"type": "object"}, encoding="msgpack", mode="warn")
    maps = [{"a": b"\xff"}, {"a": [b"text"]}, {1: 2}, {"a": {1: 2}}, {"a": float("nan")}, {"a": 1.5}]
    for value in (b'{"unit":"\xb0C"}', *map(msgpack.packb, maps)):
        caller.post(topic, value, partition=0)
    page = caller.page(topic)
    assert ["object_base64" in record for record in page["records"]] == [True] * 6 + [False]
    assert caller.ask("POST", f"/topics/{topic}/records", json.dumps(page)).status == 200
    stored = [record["value_base64"] for record in caller.page(topic, values="text")["records"]]
    assert stored[7:] == stored[:7]


def test_a_digit_that_is_posted_as_text_gets_a_warning(caller, admin, topic):
    assert "warning" not in caller.post(topic, b"5")
    admin.set_schema(topic, {"type": "number"}, encoding="msgpack")
    body = b'[{"value": "5"}, {"value": 53}, {"value": 53, "value_text": "5"}, {"value": {"base64": "NQ=="}}]'
    outcomes = caller.ask("POST", f"/topics/{topic}/records", body).json["outcomes"]
    assert ["warning" in outcome for outcome in outcomes] == [True, False, False, False]
    assert "48 to 57" in caller.post(topic, b"5")["warning"]
    assert "warning" not in caller.ask("POST", f"/topics/{topic}", b"5", {"Content-Type": "application/msgpack"}).json


def test_a_digit_that_is_put_into_a_table_gets_a_warning(caller, admin, topic):
    table = admin.create_topic(f"{topic}.table", 1, cleanup="compact").name
    admin.set_schema(table, {"type": "number"}, encoding="msgpack")
    caller.get("/topics")  # refreshes the server's metadata
    assert "48 to 57" in caller.ask("PUT", f"/tables/{table}/speed", b"5").json["warning"]

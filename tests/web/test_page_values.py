"""Values on their way through a page and back."""

import json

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

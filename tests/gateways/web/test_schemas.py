"""Writes to topics that have a schema."""

import base64
import json
from concurrent.futures import ThreadPoolExecutor

import msgpack
import pytest

pytestmark = pytest.mark.keyless("test_rights.py has the logins")

OVEN = {
    "type": "object",
    "required": ["celsius"],
    "properties": {"celsius": {"type": "number"}, "oven": {"type": "string"}},
}


def test_a_misfit_is_422_with_field_and_cause(caller, admin, topic):
    table = admin.create_topic(f"{topic}.table", 1, cleanup="compact").name
    for name, method, path in [(topic, "POST", f"/topics/{topic}"), (table, "PUT", f"/tables/{table}/a")]:
        admin.set_schema(name, OVEN)
        answer = caller.ask(method, path, b'{"celsius": "n/a"}')
        assert (answer.status, answer.json["code"], answer.json["field"]) == (422, "invalid_record", "celsius")
        assert answer.json["cause"] == '"n/a" is not of type "number"'
        assert caller.ask(method, path, b'{"celsius": 1}').json["offset"] == 0


def test_of_many_records_only_the_misfits_fail_and_each_has_its_own_cause(caller, admin, topic):
    admin.set_schema(topic, OVEN)
    values = [{"celsius": 1}, {"celsius": "n/a"}, {"celsius": 2, "oven": 7}, None, {"oven": "a"}, "", {"celsius": 3}]
    answer = caller.ask("POST", f"/topics/{topic}/records", json.dumps([{"value": value} for value in values]))
    assert answer.status == 422
    assert "3 of 7 records were stored" in answer.json["detail"]
    outcomes = answer.json["outcomes"]
    assert [outcome.get("offset") for outcome in outcomes] == [0, None, None, 1, None, None, 2]
    errors = [outcome["error"] for outcome in outcomes if "error" in outcome]
    assert [error["field"] for error in errors] == ["celsius", "oven", "celsius", ""]
    for error, cause in zip(errors, ["n/a", "7 is not", "missing", "not JSON"], strict=True):
        assert cause in error["cause"]
    assert caller.values(topic) == [{"celsius": 1}, None, {"celsius": 3}]


def test_requests_that_share_a_batch_get_their_own_outcomes(caller, admin, topic):
    admin.set_schema(topic, OVEN)

    def post(number):
        celsius = f"device {number}" if number % 2 else number
        return caller.ask("POST", f"/topics/{topic}", json.dumps({"celsius": celsius}))

    with ThreadPoolExecutor(20) as pool:
        answers = list(pool.map(post, range(60)))
    assert [answer.status for answer in answers] == [200, 422] * 30
    for number in range(1, 60, 2):
        assert answers[number].json["cause"].startswith(f'"device {number}"')
    assert sorted(value["celsius"] for value in caller.values(topic)) == list(range(0, 60, 2))


def test_a_topic_in_messagepack_takes_bytes_and_encodes_objects(caller, admin, topic):
    admin.set_schema(topic, OVEN, encoding="msgpack")
    packed = msgpack.packb({"celsius": 1})
    records = [{"value": {"celsius": 1}}, {"value": {"base64": base64.b64encode(packed).decode()}}]
    answer = caller.ask("POST", f"/topics/{topic}/records", json.dumps(records))
    assert answer.status == 200
    assert "not MessagePack" in caller.ask("POST", f"/topics/{topic}", b'{"celsius": 1}').json["cause"]
    caller.post(topic, packed)
    assert caller.values(topic) == [{"celsius": 1}] * 3

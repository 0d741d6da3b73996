"""Where a bridge with a new group begins."""

from __future__ import annotations

import pytest
import zmq
from support.bridges import fill

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.requests import admin_request
from zbroker.data.bridge.outbound.first_start import choose_start
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source
from zbroker.protocol import messages
from zbroker.protocol.markers import encode_fence

REFUSAL = "has records, and the group"


@pytest.fixture
def machine(program):
    """A PULL socket, and the sink that reaches it."""
    socket = program(zmq.PULL, bind="tcp://127.0.0.1:*")
    return socket, f"push:{socket.last_endpoint.decode()}"


@pytest.mark.parametrize("kind", ["pub:", "push:", "req:", "mqtt"])
def test_a_new_group_sends_no_old_commands_unasked(run, servers, topic, machine, kind):
    socket, sink = machine
    address = sink.removeprefix("push:")
    fill(servers, topic, [b"old"])
    sink = f"{address.replace('tcp', kind)}/valves" if kind == "mqtt" else kind + address
    status, said = run(f"topic:{topic}", sink, "--group", topic, "--until-end")
    assert (status, REFUSAL in said, "--from earliest" in said, "--from latest" in said) == (1, True, True, True)
    assert not socket.poll(0)


@pytest.mark.parametrize(("start", "expected"), [("earliest", [b"old", b"new"]), ("latest", [b"new"])])
def test_the_choice_is_needed_once(run, servers, topic, machine, start, expected):
    socket, sink = machine
    arguments = f"topic:{topic}", sink, "--group", topic, "--until-end"
    fill(servers, topic, [b"old"])
    assert run(*arguments, "--from", start)[0] == 0
    fill(servers, topic, [b"new"])
    assert run(*arguments)[0] == 0
    assert [socket.recv_multipart()[-1] for _ in expected] == expected


def test_a_bridge_that_has_started_on_an_empty_topic_needs_no_choice_later(run, servers, topic, machine):
    socket, sink = machine
    arguments = f"topic:{topic}", sink, "--group", topic, "--until-end"
    assert run(*arguments)[0] == 0
    fill(servers, topic, [b"waiting"])
    assert run(*arguments)[0] == 0
    assert socket.recv_multipart()[-1] == b"waiting"


def test_a_file_of_bridges_makes_the_same_choice(run, servers, topic, machine, tmp_path):
    socket, sink = machine
    fill(servers, topic, [b"old"])
    file = tmp_path / "bridges.yaml"
    file.write_text(f"bridges:\n  valves:\n    source: topic:{topic}\n    sink: {sink}\n    group: {topic}\n")
    status, said = run("--config", file)
    assert (status, REFUSAL in said, "from: earliest" in said) == (1, True, True)
    file.write_text(f"{file.read_text()}    from: earliest\n    until_end: true\n")
    assert run("--config", file)[0] == 0
    assert socket.recv_multipart()[-1] == b"old"


def test_a_wider_pattern_sends_no_old_commands_of_other_topics(run, admin, servers, topic, machine):
    _, sink = machine
    assert run(f"topic:{topic}", sink, "--group", topic, "--until-end")[0] == 0
    fill(servers, admin.create_topic(f"{topic}.more").name, [b"old"])
    status, said = run(f"topic:{topic}*", sink, "--group", topic, "--until-end")
    assert (status, f"topic '{topic}.more' {REFUSAL}" in said) == (1, True)


def test_deleted_records_and_blank_batches_need_no_choice(servers, admin, topic, machine):
    fill(servers, topic, [b"old"])
    admin.delete_records(topic, 0, 1)
    settings = BridgeSettings(parse_source(f"topic:{topic}"), parse_sink(machine[1]), group=topic)
    with BatchClient(servers, 30) as client:
        produce = messages.Produce(topic=topic, any_sequence=True)
        client.ask_all([admin_request(produce, encode_fence(7, 0, 0), lambda _body: None)])
        assert admin.offsets(topic) == {0: 2}
        assert choose_start(settings, client, [topic]) == "earliest"

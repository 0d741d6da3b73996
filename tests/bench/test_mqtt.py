"""`python -m bench mqtt` judges its goals, publishes only whole runs, and counts only what a server really did."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import tools
from support.patience import PATIENCE

from bench.harness import results
from bench.harness.worker import BenchError, Worker
from bench.mqtt import cases, command, goals, page
from bench.mqtt.servers import SYSTEMS
from bench.peers import fleet
from bench.report import pages

VALUES = {"zbroker": 4, "mosquitto": 2, "mosquitto-durable": 2, "nats": 2.5, "nats-durable": 1}


def invented(generator_cores=0.5):
    """Returns three runs in which all figures of a system have its value of `VALUES`."""
    head = results.head(["bench"], dict.fromkeys(SYSTEMS, "2.0"), runs=3, seconds=command.SECONDS)
    found = results.Results(head | {"commit": "abc"})
    for name, system in [*SYSTEMS.items()] * 3:
        for case, metric in page.TITLES:
            found.add(cases.SCENARIO, case, name, system.clients[0], metric, VALUES[name])
        found.add(cases.SCENARIO, cases.DEVICES, name, system.clients[0], cases.GENERATOR, generator_cores)
    return found


def published(found, tmp_path):
    found.write(tmp_path / "mqtt.json")
    return pages.mqtt(tmp_path / "mqtt.json")


def test_goals_are_judged():
    judged = [(value, goal.is_met(value)) for goal, value in goals.GOALS.measured(invented())]
    assert judged == [(1.6, True), (2, False), (4, False), (4, False), (2, False), (4, False), (4, True), (4, True)]


def test_a_goal_is_not_judged_without_its_peer():
    found = invented()
    found.rows = [row for row in found.rows if row.system == "zbroker"]
    assert [goal for goal, _ in goals.GOALS.measured(found)] == [goal for goal in goals.GOALS if not goal.peer]


def test_the_page_has_medians_and_owns_up_to_missed_goals_and_a_busy_generator(tmp_path):
    text = published(invented(), tmp_path)
    assert "| a lone message: median, ms | **4** (4 to 4) | **2** (2 to 2) |" in text
    assert "| a lone message: median, ms | at most 3 | 4 | **no** |" in text
    assert "| 200 devices: the rate, NATS's as 1 | at least 1.4 | 1.6 | yes |" in text
    assert "at least **" not in text
    busy = published(invented(generator_cores=0.95), tmp_path)
    assert "messages a second | at least **4**" in busy
    assert "reached the subscriber, % | **4**" in busy


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda found: found.head.update(seconds=1), "shorter --seconds"),
        (lambda found: found.head.update(runs=1), "fewer than 3 runs"),
        (lambda found: found.head["versions"].pop("nats-durable"), "a system is missing"),
        (lambda found: found.rows.pop(0), "a figure is missing"),
        (lambda found: found.fail("nats", "mqtt", "", "a message was changed"), "failed"),
    ],
)
def test_only_a_whole_run_is_published(tmp_path, spoil, reason):
    found = invented()
    spoil(found)
    with pytest.raises(SystemExit, match=reason):
        published(found, tmp_path)


@pytest.mark.parametrize(
    ("words", "said"),
    [(["--case", "rate"], "200 devices; "), (["--systems", "emqx"], "zbroker,mosquitto"), (["--runs", "0"], "above 0")],
)
def test_a_wrong_option_is_told_what_there_is(capsys, words, said):
    with pytest.raises(SystemExit):
        command.arguments(words)
    assert said in capsys.readouterr().err.splitlines()[-1]


@pytest.fixture
def generator():
    tools.need("go")
    fleet.build()
    return [str(fleet.PROGRAM)]


def serve_one_message(listener, answer):
    """Lets one client in, grants its subscription, and sends `answer(its PUBLISH)`."""
    connection, _ = listener.accept()
    with connection, connection.makefile("rb") as stream:

        def packet():
            head = stream.read(2)
            return head + stream.read(head[1])

        for reply in (b"\x20\x02\x00\x00", b"\x90\x03\x00\x01\x01"):
            packet()
            connection.sendall(reply)
        connection.sendall(answer(packet()))
        stream.read()


PUBACK = b"\x40\x02\x00\x01"


@pytest.mark.long
@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (lambda message: PUBACK + message, 1),
        (lambda message: PUBACK, 0),
        (lambda message: PUBACK + message * 2, "doubled"),
        (lambda message: PUBACK + message[:-1] + b"?", "was changed"),
        (lambda message: PUBACK * 2, "after its message 0"),
        (lambda message: b"\x40\x02\x00\x07", "after its message 0"),
    ],
    ids=["right", "dropped", "doubled", "changed", "acknowledged twice", "another packet id"],
)
def test_the_generator_checks_what_it_counts(generator, answer, expected):
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(PATIENCE)
        pool.submit(serve_one_message, listener, answer)
        with Worker(generator, "mqtt", servers=f"127.0.0.1:{listener.getsockname()[1]}", devices=1, echo=1) as worker:
            worker.ready().go(0)
            if isinstance(expected, str):
                with pytest.raises(BenchError, match=expected):
                    worker.answer()
            else:
                lap = worker.answer()
                assert (lap["acked"], lap["delivered"]) == (1, expected)


@pytest.mark.soak
@pytest.mark.keyless("the benchmark has no keys")
@pytest.mark.usefixtures("generator")
def test_every_case_gives_its_figures(tmp_path):
    command.main(["--systems", "zbroker", "--runs", "1", "--seconds", "0.4", "--json", str(tmp_path / "found.json")])
    found = results.Results.read(tmp_path / "found.json")
    assert found.failed == []
    assert {(row.case, row.metric) for row in found.rows} >= set(page.TITLES)

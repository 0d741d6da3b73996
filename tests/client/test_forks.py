"""Forks: producers, admin clients and tables start afresh in the child, and all that was begun stays the parent's."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator

import pytest
from support.fakebroker import FakeBroker
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")

SCRIPT = """
import asyncio, os, sys, warnings
from zbroker import *
warnings.simplefilter("ignore", DeprecationWarning)
server, used = sys.argv[1], sys.argv[2] == "used"

def run(call):
    return asyncio.run(call) if asyncio.iscoroutine(call) else call

calls = {
    "Producer": lambda one: one.send("t", b"x").result(20),
    "AsyncProducer": lambda one: one.send_and_wait("t", b"x"),
    "Consumer": lambda one: one.poll(20)[0],
    "AsyncConsumer": lambda one: one.__anext__(),
    "Admin": lambda one: one.topics(),
    "AsyncAdmin": lambda one: one.topics(),
}
clients = {
    name: globals()[name](server, "t", start="earliest") if "Consumer" in name else globals()[name](server)
    for name in calls
}

def use():
    for name, call in calls.items():
        try:
            run(call(clients[name]))
            print(name, "works", flush=True)
        except ClientClosed as error:
            print(name, "is refused" if "forked" in str(error) else error, flush=True)

if used:
    use()
    print("forked", flush=True)
child = os.fork()
if not child:
    use()
    os._exit(0)
os.waitpid(child, 0)
os._exit(0)
"""
FACES = ["Producer", "AsyncProducer", "Consumer", "AsyncConsumer", "Admin", "AsyncAdmin"]


@pytest.fixture
def broker() -> Iterator[FakeBroker]:
    with FakeBroker({"t": 1}) as running:
        yield running


def python(script, *arguments):
    """Returns the lines that a script prints. It must end well, and without a warning."""
    command = [sys.executable, "-W", "error:Unclosed context", "-c", script, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.mark.parametrize("before", ["unused", "used"])
def test_after_a_fork_only_a_used_consumer_is_refused(broker: FakeBroker, before: str) -> None:
    said = python(SCRIPT, broker.server, before)[-len(FACES) :]
    refused = ["Consumer", "AsyncConsumer"] if before == "used" else []
    assert said == [f"{face} {'is refused' if face in refused else 'works'}" for face in FACES]


PRELUDE = """
import asyncio, os, sys, warnings
from zbroker import *
warnings.simplefilter("ignore", DeprecationWarning)

def wait_for_child():
    assert os.wait()[1] == 0

def attempt(name, call):
    try:
        call()
    except ClientClosed as error:
        print(f"{name}: {error}", flush=True)
"""

UNSENT = """
os.environ["ZBROKER_SERVERS"] = sys.argv[1]
with Producer(linger_ms=100_000, serializer="json") as producer:
    os.environ["ZBROKER_SERVERS"] = "not what the parent has resolved"
    producer.send("t", "sent " * 20_000).result()  # so large that pyzmq starts a context of its own
    unsent = producer.send("t", "unsent", on_delivery=lambda *_: print("told", flush=True))
    send = producer.send
    if not os.fork():
        send("t", "child " * 20_000)
        if not os.fork():
            send("t", "grandchild")
            sys.exit()
        wait_for_child()
        sys.exit()
    wait_for_child()
    assert not unsent.done()
"""


def test_a_fork_with_unsent_records_delivers_every_record_once(broker: FakeBroker) -> None:
    assert python(PRELUDE + UNSENT, broker.server) == ["told"]
    words = [value.strip(b'"').split()[0] for value in broker.values("t", 0)]
    assert sorted(words) == [b"child", b"grandchild", b"sent", b"unsent"]
    assert len(broker.topics["t"][0].producers) == 3


INHERITED = """
servers = sys.argv[1]
with (
    KeyValueTable(servers, "table") as table,
    Producer(servers, linger_ms=100_000) as producer,
    Producer(servers, transactional_id="parent") as transactional,
    Producer(servers, outbox=sys.argv[2]) as outboxed,
    QueueWorker(servers, "jobs", queue="q") as worker,
):
    producer.send("jobs", b"job").result()
    (job,) = worker.take(timeout=60)
    table.put("owner", "parent")
    watch = table.watch("owner")
    next(watch)
    delivery = producer.send("jobs", b"lingers")
    in_loop = AsyncProducer(servers, linger_ms=100_000)
    asyncio.run(in_loop.send_and_wait("jobs", b"a topic's first record does not linger"))
    awaitable = asyncio.run(in_loop.send("jobs", b"lingers"))
    with table.lock("lock") as lock, transactional.transaction() as tx:
        tx.send("out", b"transaction")
        if not os.fork():
            attempt("delivery", delivery.result)
            attempt("async delivery", lambda: asyncio.run(asyncio.wait_for(awaitable, 60)))
            attempt("send", lambda: tx.send("out", b"child"))
            attempt("second send", lambda: tx.send("out", b"child"))
            attempt("commit", lambda: tx.__exit__(None, None, None))
            attempt("outbox", lambda: outboxed.send("out", b"child"))
            attempt("take", worker.take)
            attempt("ack", job.ack)
            attempt("check", lock.check)
            attempt("release", lock.release)
            attempt("watch", lambda: next(watch))
            assert not lock.held
            table.put("owner", "child", expected=table.get("owner").offset)
            sys.exit()  # through all the blocks
        wait_for_child()
        assert next(watch).value == b"child"
        table.put("owner", "parent again")
    job.ack()
    worker.flush()
    asyncio.run(in_loop.close())
with Consumer(servers, "out", start="earliest", until_end=True) as consumer:
    assert [record.value for record in consumer] == [b"transaction"]
assert delivery.exception() is None
"""


def test_what_cannot_be_shared_is_refused_in_the_child_and_goes_on_in_the_parent(tmp_path):
    with running_node(tmp_path / "node") as node, Admin(node.servers) as admin:
        admin.create_topics(["jobs", "out"], partitions=1)
        admin.create_topic("table", partitions=1, cleanup="compact")
        reasons = dict(line.split(": ", 1) for line in python(PRELUDE + INHERITED, node.servers, tmp_path / "outbox"))
    expected = {
        "delivery": "record", "async delivery": "record", "send": "transactions", "second send": "transactions",
        "commit": "transactions", "outbox": "outbox", "take": "worker", "ack": "worker", "check": "lock",
        "release": "lock", "watch": "watch",
    }  # fmt: skip
    assert reasons.keys() == expected.keys()
    for name, word in expected.items():
        assert word in reasons[name]
        assert "forked" in reasons[name]


APP = """
import os
from zbroker import Producer

producer = Producer(linger_ms=100_000)
producer.send("t", b"loading").result()
producer.send("t", b"loaded")  # still unsent at each fork

def app(environ, start_response):
    producer.send("t", environ["PATH_INFO"])  # still unsent when the worker ends
    start_response("200 OK", [])
    return [b"%d" % os.getpid()]
"""


def test_under_gunicorn_with_preload_every_record_arrives_once(broker: FakeBroker, tmp_path) -> None:
    (tmp_path / "app.py").write_text(APP)
    paths, pids = [], set()

    def has_used_three_workers():
        paths.append(f"/{len(paths)}")
        with urllib.request.urlopen(url + paths[-1], timeout=PATIENCE) as response:
            pids.add(response.read())
        return len(pids) >= 3

    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        # A worker ends after two requests, so that the others get their turn, and new ones are forked.
        options = ["--preload", "--workers=3", "--max-requests=2", f"--bind=fd://{listener.fileno()}"]
        environment = os.environ | {"ZBROKER_SERVERS": broker.server, "HOME": str(tmp_path)}
        environment.pop("XDG_RUNTIME_DIR", None)  # newer versions put a control socket there, or else into HOME
        command = [sys.executable, "-m", "gunicorn", *options, "app:app"]
        with subprocess.Popen(command, cwd=tmp_path, env=environment, pass_fds=[listener.fileno()]) as gunicorn:
            try:
                wait_for(has_used_three_workers, PATIENCE)
            finally:
                gunicorn.terminate()
    assert gunicorn.returncode == 0
    assert sorted(value.decode() for value in broker.values("t", 0)) == sorted(["loading", "loaded", *paths])

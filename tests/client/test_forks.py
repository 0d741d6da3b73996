"""Forks: a client that was made and not used is whoever's uses it first; one that was used is its own process's."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator

import pytest
from support.fakebroker import FakeBroker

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


@pytest.mark.skipif(not hasattr(__import__("os"), "fork"), reason="this system does not fork")
@pytest.mark.parametrize(("before", "then"), [("unused", "works"), ("used", "is refused")])
def test_after_a_fork_clients_work_that_were_not_used_before(broker: FakeBroker, before: str, then: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, broker.server, before],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    said = done.stdout.split("forked\n")[-1].splitlines()
    assert said == [f"{face} {then}" for face in FACES], done.stderr

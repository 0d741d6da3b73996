"""Whatever takes a timeout returns by then, whatever the cluster does: the manual's table, in both faces."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import re
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from support.fakebroker import FakeBroker

from zbroker import (
    Admin,
    AsyncAdmin,
    AsyncConsumer,
    AsyncProducer,
    Consumer,
    Producer,
    WaitTimedOut,
    ZBrokerError,
)
from zbroker.testing.nodes import free_ports

TIMEOUT = 0.2
FOR_EVER = 20
"""Seconds after which a call that was given so few is taken to hang."""
DOCUMENT = Path(__file__).parents[2] / "docs/reference/clients.md"
TABLE = re.findall(
    r"^\| (?:every call of )?`([\w.]+)` \|[^|]*\| (?:raises |returns an )?`?(\w+)",
    DOCUMENT.read_text(encoding="utf-8").partition("| call | waits at most |")[2].partition("\n\n")[0],
    re.M,
)
"""Calls, and what the document says that they do when the time is up."""

Maybe = Any | Awaitable[Any]


async def outcome(call: Callable[[], Maybe]) -> str:
    """What comes of a call, in the document's words."""
    try:
        found = call()
        if inspect.isawaitable(found):
            found = await found
    except ZBrokerError as error:
        return type(error).__name__
    return "empty" if found == [] else "returns" if found is None else repr(found)


def calls(producer: Any, full: Any, consumer: Any, member: Any, admin: Any) -> dict[str, Callable[[], Maybe]]:
    """Every call that waits, by its name in the document."""

    async def result() -> Any:
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(await producer.send("t", b"x"), TIMEOUT)
        raise WaitTimedOut

    sync = isinstance(producer, Producer)
    return {
        "send": lambda: full.send("t", b"x"),
        "send_many": lambda: full.send_many("t", [b"x"]),
        "result": (lambda: producer.send("t", b"x").result(TIMEOUT)) if sync else result,
        "flush": lambda: producer.flush(TIMEOUT),
        "poll": lambda: consumer.poll(TIMEOUT),
        "committed": lambda: member.committed(),
        "Admin": lambda: admin.topics(),
    }  # fmt: skip


@contextlib.contextmanager
def no_node(_monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, Callable[[], None]]]:
    yield f"127.0.0.1:{free_ports(1)}", lambda: None


@contextlib.contextmanager
def silent_node(_monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, Callable[[], None]]]:
    with FakeBroker({"t": 1}) as broker:
        broker.frozen = True
        yield broker.server, lambda: None


@contextlib.contextmanager
def node_that_dies(_monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, Callable[[], None]]]:
    broker = FakeBroker({"t": 1})
    try:
        yield broker.server, broker.stop
    finally:
        broker.stop()


@contextlib.contextmanager
def unknown_name(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, Callable[[], None]]]:
    def look_up(*_arguments: Any, **_options: Any) -> Any:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    yield "mistyped:5550", lambda: None


@contextlib.contextmanager
def silent_names(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, Callable[[], None]]]:
    over = threading.Event()

    def look_up(*_arguments: Any, **_options: Any) -> Any:
        over.wait(60)
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    yield "slow:5550", lambda: None
    over.set()


@pytest.mark.parametrize("situation", [no_node, silent_node, node_that_dies, unknown_name, silent_names])
@pytest.mark.parametrize("sync", [True, False], ids=["sync", "asyncio"])
@pytest.mark.slow
def test_a_call_returns_when_its_time_is_up(situation: Any, sync: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    faces: Any = (Producer, Consumer, Admin) if sync else (AsyncProducer, AsyncConsumer, AsyncAdmin)
    found: dict[str, str] = {}
    with situation(monkeypatch) as (server, die), ThreadPoolExecutor(20) as pool:

        async def run(name: str, call: Callable[[], Maybe]) -> None:
            if sync:
                waits = asyncio.get_running_loop().run_in_executor(pool, asyncio.run, outcome(call))
            else:
                waits = outcome(call)  # type: ignore[assignment]
            try:
                found[name] = await asyncio.wait_for(waits, FOR_EVER)
            except TimeoutError:
                found[name] = "hangs"

        async def run_all() -> None:
            producer = faces[0](server)
            full = faces[0](server, batch_bytes=100, buffer_bytes=100, max_block=TIMEOUT)
            consumer = faces[1](server, "t")
            member = faces[1](server, "t", group="g", request_timeout=TIMEOUT)
            admin = faces[2](server, timeout=TIMEOUT)
            await outcome(lambda: producer.send("t", b"x"))
            die()
            for _ in range(3):
                await outcome(lambda: full.send("t", b"x" * 50))
            made = calls(producer, full, consumer, member, admin)
            await asyncio.gather(*(run(name, call) for name, call in made.items()))
            for name, client in (
                ("Producer.close", producer), ("Producer.close", full), ("Consumer.close", consumer),
                ("Consumer.close", member),
            ):  # fmt: skip
                await run(name, partial(client.close, TIMEOUT))
            await run("Admin.close", admin.close)

        asyncio.run(run_all())
    expected = dict(TABLE)
    del expected["commit"]  # who has joined no group has nothing to commit, and is told so at once
    assert found == expected

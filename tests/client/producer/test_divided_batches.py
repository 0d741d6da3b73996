"""A batch that was filled before the topic's partitions were known is divided. Its records then wait separately."""

from __future__ import annotations

import asyncio
import threading

from support.fakebroker import FakeBroker
from support.patience import PATIENCE

from zbroker import AsyncProducer
from zbroker.protocol import messages


def test_awaiting_a_record_does_not_wait_for_another_partition():
    has_sent, has_awaited = threading.Event(), threading.Event()

    def hold_up(broker, request, body):
        if isinstance(request, messages.Metadata) and not has_sent.is_set():
            return lambda: broker._metadata(request) if has_sent.is_set() else None
        if isinstance(request, messages.Produce) and request.partition == 0:
            return lambda: broker.topics["t"][0].append(body) if has_awaited.is_set() else None
        return None

    async def send(server):
        async with AsyncProducer(server) as producer:
            held = await producer.send("t", b"held", partition=0)
            one = await producer.send("t", b"one", partition=1)
            many = await producer.send_many("t", [b"two", b"three"], partition=1)
            assert one._delivery._batch is held._delivery._batch
            has_sent.set()
            try:
                async with asyncio.timeout(PATIENCE):
                    assert [found.offset for found in (await one, *await many)] == [0, 1, 2]
                assert (many.done(), held.done()) == (True, False)
            finally:
                has_awaited.set()
            assert (await held).offset == 0

    with FakeBroker({"t": 2}, hold_up) as broker:
        asyncio.run(send(broker.server))

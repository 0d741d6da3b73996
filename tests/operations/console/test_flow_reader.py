"""How the page "Flow" gathers its facts: with no more requests than the page "Topics", and without waiting long."""

import asyncio
import contextlib
import time
from collections import Counter

import pytest
from support.patience import PATIENCE

from zbroker import Admin
from zbroker.client.network.network_client import NetworkClient
from zbroker.operations.console.apps import reading_apps
from zbroker.operations.console.client import Clients
from zbroker.operations.console.feed import Feed, Subscription
from zbroker.operations.console.flow_delays import Arrivals
from zbroker.operations.console.flow_facts import Position
from zbroker.operations.console.flow_reader import FlowReader
from zbroker.operations.console.views import ClusterView, RateMeter
from zbroker.shared.security.keys import find_key
from zbroker.testing.nodes import running_node

pytestmark = pytest.mark.slow


def requests_a_minute(servers, page, monkeypatch):
    """Runs a page's feed for ten minutes, in which its pauses take no time. The watch for changes is left out."""
    requests, pauses, send, sleep = Counter(), [], NetworkClient.send, asyncio.sleep

    def counting(client, address, message, *args, **options):
        requests[type(message).__name__] += 1
        return send(client, address, message, *args, **options)

    async def skipping(seconds):
        pauses.append(seconds)
        if sum(pauses) >= 600:
            raise TimeoutError
        await sleep(0)

    async def discard(_event):
        pass

    async def run():
        clients = Clients(servers, PATIENCE)
        async with clients.open(find_key(None)) as client:
            feed = Feed(clients, client, RateMeter(), Subscription(page), discard)
            with monkeypatch.context() as patch:
                patch.setattr(NetworkClient, "send", counting)
                patch.setattr(asyncio, "sleep", skipping)
                with pytest.raises(TimeoutError):
                    await (feed._flow() if page == "flow" else feed._figures())

    asyncio.run(run())
    assert requests["DescribeGroup"]
    return 60 * requests.total() / sum(pauses)


@pytest.mark.parametrize("queues", [0, 20])
def test_the_flow_sends_no_more_requests_than_the_list_of_topics(tmp_path, monkeypatch, queues):
    with running_node(tmp_path, topics={"fsync": "never"}) as node, Admin(node.servers) as admin:
        admin.create_topic("jobs")
        for number in range(queues):
            admin.declare_queue(f"queue-{number}", "jobs")
        admin.reset_group("readers", "earliest", ["jobs"])
        flow, topics = (requests_a_minute(node.servers, page, monkeypatch) for page in ("flow", "topics"))
    assert flow <= topics


def test_a_new_app_is_drawn_only_with_its_group_so_it_does_not_seem_stopped(tmp_path):
    async def look(node):
        async with Clients(node.servers, PATIENCE).open(find_key(None)) as client, reading_apps(client) as apps:
            meter, found = RateMeter(), []
            with contextlib.closing(FlowReader(client, apps, ClusterView(meter), meter.ends)) as reader:
                await reader.look(with_readers=True)
                await client.create_topic("_streams.new.pipelines")
                for with_readers in (False, True):
                    await reader.look(with_readers=with_readers)
                    found.append([part.name for part in reader.describe()["parts"]])
            return found

    with running_node(tmp_path) as node:
        assert asyncio.run(look(node)) == [[], ["new"]]


def test_a_queue_that_does_not_answer_holds_up_no_picture(servers, topic, monkeypatch):
    async def look():
        async with Clients(servers, PATIENCE).open(find_key(None)) as client, reading_apps(client) as apps:
            monkeypatch.setattr(client, "queues", asyncio.Event().wait)
            meter = RateMeter()
            with contextlib.closing(FlowReader(client, apps, ClusterView(meter), meter.ends)) as reader:
                await reader.look(with_readers=True)
                return reader.describe()

    found = asyncio.run(look())
    assert ([part.name for part in found["parts"]], found["readers_missing"]) == ([topic], True)


def test_the_picture_says_when_an_app_has_not_been_described_yet(tmp_path, monkeypatch):
    async def look(node):
        async with Clients(node.servers, PATIENCE).open(find_key(None)) as client, reading_apps(client) as apps:
            monkeypatch.setattr(apps, "describe", lambda name: asyncio.Event().wait())
            meter, found = RateMeter(), []
            with contextlib.closing(FlowReader(client, apps, ClusterView(meter), meter.ends)) as reader:
                await reader.look(with_readers=True)
                found.append(reader.describe()["apps_missing"])
                await client.create_topic("_streams.slow.pipelines")
                await reader.look(with_readers=True)
                found.append(reader.describe()["apps_missing"])
            return found

    with running_node(tmp_path) as node:
        assert asyncio.run(look(node)) == [False, True]


def test_a_delay_counts_from_a_records_arrival_and_not_from_its_timestamp(servers, admin, producer, topic):
    before = time.time()
    sent = producer.send(topic, b"old", timestamp=1000).result()
    position = Position(topic, admin.describe_topic(topic).id, sent.partition, sent.offset)
    deleted = position._replace(topic="deleted", topic_id="")

    async def look():
        async with Clients(servers, PATIENCE).open(find_key(None)) as client:
            arrivals = Arrivals(client)
            await arrivals.look([deleted, position])
            return arrivals.times

    times = asyncio.run(look())
    assert before - 1 <= times[position] <= time.time()
    assert times[deleted] is None

"""The jobs of the Python clients. Each function measures once at a size, and checks the answer."""

from __future__ import annotations

import asyncio
from typing import Any

import zbroker
from bench.peers.base import wait_until_quiet
from bench.wide.site import Site, check_readings, readings
from bench.years.cases import COUNTS, check_count
from bench.years.workload import KEYS, VALUES
from zbroker import AsyncConsumer, AsyncProducer, Consumer, KeyValueTable, Producer, QueueWorker

SCHEMA = {"type": "object", "required": ["celsius"], "properties": {"celsius": {"type": "number", "minimum": -273}}}


def send(site: Site, count: int, *, has_schema: bool = False, has_own_keys: bool = False, **options: Any) -> None:
    topic = site.new_topic()
    if has_schema:
        site.admin.set_schema(topic, SCHEMA)
    records = [(b"%d" % at if has_own_keys else key, value) for at, key, value, _ in readings(count)]
    with site.measured(), Producer(**options) as producer:
        for key, value in records:
            producer.send(topic, value, key)
        producer.flush()
    site.check_stored(topic, count)


def send_through_outbox(site: Site, count: int) -> None:
    send(site, count, outbox=site.folder / site.new_name())


def send_many(site: Site, count: int) -> None:
    topic, (_, keys, values, _) = site.new_topic(), zip(*readings(count), strict=True)
    with site.measured(), Producer() as producer:
        producer.send_many(topic, values, keys).result()
    site.check_stored(topic, count)


def growing_history(site: Site, count: int) -> str:
    """Returns a history to which jobs may add."""
    return site.once(("growing", count), lambda: site.new_history(count))


def lone_send(site: Site, count: int) -> None:
    topic = growing_history(site, count)
    with Producer() as producer:
        first = producer.send(topic, VALUES[0], KEYS[0]).result()
        with site.measured(site.calls):
            for _ in range(site.calls):
                last = producer.send(topic, VALUES[0], KEYS[0]).result()
    check_count(last.offset - first.offset, site.calls)


def read(site: Site, count: int, *, in_group: bool = False) -> None:
    topic, group = site.history(count), site.new_name() if in_group else None
    with site.measured(), Consumer(None, topic, group=group, start="earliest", until_end=True) as consumer:
        values = [record.value for record in consumer]
    check_readings(b"".join(values), count)


def async_send(site: Site, count: int) -> None:
    async def send_all() -> None:
        async with AsyncProducer() as producer:
            for delivery in [await producer.send(topic, value, key) for _, key, value, _ in records]:
                await delivery

    topic, records = site.new_topic(), readings(count)
    with site.measured():
        asyncio.run(send_all())
    site.check_stored(topic, count)


def async_read(site: Site, count: int) -> None:
    async def read_all() -> None:
        async with AsyncConsumer(None, topic, start="earliest", until_end=True) as consumer:
            values.extend([record.value async for record in consumer])

    topic, values = site.history(count), []
    with site.measured():
        asyncio.run(read_all())
    check_readings(b"".join(values), count)


def query(site: Site, count: int) -> None:
    sql = COUNTS.format(site.history(count))
    site.once(sql, lambda: zbroker.query(sql).fetchall())
    with site.measured():
        rows = zbroker.query(sql).fetchall()
    check_count(sum(row[1] for row in rows), count)


def table_topic(site: Site, count: int) -> str:
    """Returns a compacted topic whose keys are the numbers below `count`."""

    def fill() -> str:
        # By default, the node would compact these keys a little later, at the expense of whatever is measured then.
        topic = site.admin.create_topic(site.new_name(), 1, cleanup="compact", segment_age="7d").name
        with Producer() as producer:
            producer.send_many(topic, [VALUES[0]] * count, map(str, range(count))).result()
        return topic

    return site.once(("table", count), fill)


def table_open(site: Site, count: int) -> None:
    topic = table_topic(site, count)
    with site.measured(), KeyValueTable(None, topic) as table:
        items = table.items()
    check_readings(b"".join(items.values()), count)


def table_get(site: Site, count: int) -> None:
    with KeyValueTable(None, table_topic(site, count)) as table:
        table.get("0")
        with site.measured(site.calls):
            values = [table.get("0").value for _ in range(site.calls)]
    check_readings(b"".join(values), site.calls)


def table_put(site: Site, count: int, *, is_conditional: bool = False) -> None:
    with KeyValueTable(None, table_topic(site, count)) as table:
        table.get("0")
        first = revision = table.put("0", VALUES[0])
        with site.measured(site.calls):
            for _ in range(site.calls):
                revision = table.put("0", VALUES[0], expected=revision if is_conditional else None)
    check_count(revision - first, site.calls)


def table_lock(site: Site, count: int) -> None:
    numbers = set()
    with KeyValueTable(None, table_topic(site, count)) as table:
        table.get("0")
        with site.measured(site.calls):
            for _ in range(site.calls):
                with table.lock("door") as lock:
                    numbers.add(lock.fencing_number)
    check_count(len(numbers), site.calls)


def work(site: Site, count: int) -> None:
    topic, values = site.new_history(count), []
    site.admin.declare_queue(topic, topic)
    with site.measured(), QueueWorker(queue=topic) as worker:
        worker.run(lambda job: values.append(job.value), until_empty=True)
    check_readings(b"".join(values), count)


def transactions(site: Site, count: int, *, is_one: bool) -> None:
    """Sends the readings in one transaction, or each in its own."""
    topic, records = site.new_topic(), readings(count)
    with Producer(transactional_id=topic) as producer:
        with producer.transaction() as transaction:
            transaction.send(topic, b"{}")
        with site.measured():
            for some in [records] if is_one else zip(records):
                with producer.transaction() as transaction:
                    for _, key, value, _ in some:
                        transaction.send(topic, value, key)
    site.check_stored(topic, count)


def spread(site: Site, partitions: int) -> None:
    """Creates a topic, writes a reading to each partition, and reads them."""
    with site.measured(), Producer() as producer:
        topic = site.new_topic(partitions=partitions)
        for number in range(partitions):
            producer.send(topic, VALUES[0], partition=number)
        producer.flush()
        site.check_stored(topic, partitions)
    site.admin.delete_topic(topic)
    wait_until_quiet(site.pids)

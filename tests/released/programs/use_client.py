"""Uses what the first release's client has, on three nodes. Any release runs it: `use_client.py SERVERS NAME`.

It makes a topic and a group of that name, and prints how it finds them at the end.
"""

import asyncio
import logging
import sys
import time

import msgspec

import zbroker
from zbroker import Admin, AsyncConsumer, AsyncProducer, Consumer, Producer

NOW = int(time.time() * 1000)
_, servers, name = sys.argv
logging.basicConfig(level=logging.WARNING)


def take(consumer, count):
    records = []
    while len(records) < count:
        records += consumer.poll(1.0, max_records=count - len(records))
    return records


def until(condition):
    while not condition():
        time.sleep(0.02)


with Admin(servers) as admin:
    admin.create_topic(name, partitions=2, replicas=2, fsync="never")
    assert admin.alter_topic(name, partitions=3).name == name

    for number, compression in enumerate(("none", "lz4", "zstd")):
        with Producer(servers, compression=compression) as producer:
            sent = [
                producer.send(
                    name, b"%d" % n * 50, key=b"k", headers=[("n", b"1")], partition=number, timestamp=NOW + n
                )
                for n in range(100)
            ]
            assert [each.result().offset for each in sent] == list(range(100))

    with Consumer(servers, name, start="earliest", until_end=True) as consumer:
        found = sorted((r.partition, r.offset, r.timestamp, r.key, r.value, r.headers) for r in consumer)
    assert found == [(p, n, NOW + n, b"k", b"%d" % n * 50, (("n", b"1"),)) for p in range(3) for n in range(100)]

    assert admin.offsets(name, ("time", NOW + 40)) == {0: 40, 1: 40, 2: 40}
    assert admin.delete_records(name, 0, before=10) == 10
    assert admin.offsets(name, "earliest") == {0: 10, 1: 0, 2: 0}

    # Live records, of a topic that comes to match a pattern too.
    with Consumer(servers, f"{name}*", start="latest") as consumer, Producer(servers) as producer:
        until(lambda: not consumer.poll(0.02) and len(consumer.position()) == 3)
        for n in range(30):
            producer.send(name, b"live", partition=1).result()
            assert [(r.partition, r.offset, r.value) for r in take(consumer, 1)] == [(1, 100 + n, b"live")]
        admin.create_topic(f"{name}-2", partitions=1)
        producer.send(f"{name}-2", b"new").result()
        assert take(consumer, 1)[0].value == b"new"
    admin.delete_topic(f"{name}-2")

    async def with_asyncio():
        async with AsyncProducer(servers) as producer:
            await (await producer.send(name, b"async", partition=2))
        async with AsyncConsumer(servers, name, start="earliest", until_end=True) as consumer:
            return [record.value async for record in consumer]

    assert asyncio.run(with_asyncio()).count(b"async") == 1

    # Groups, of so many names that every node coordinates some.
    others = [f"{name}-{n}" for n in range(8)]
    for other in others:
        admin.reset_group(other, "earliest", [name])
    with Consumer(servers, name, group=name, start="earliest", client_id="till", instance="one") as member:
        assert len(take(member, 321)) == 321
        member.commit()
        assert member.committed() == {(name, 0): 100, (name, 1): 130, (name, 2): 101}
        (described,) = admin.describe_group(name).members
        assert (described.client, described.instance, described.topics) == ("till", "one", (name,))
        assert described.id
        assert described.epoch > 0
    assert [group.name for group in admin.groups() if group.name.startswith(name)] == [name, *others]
    admin.delete_group(others[0])

    first = admin.describe_topic(name).partitions[0]
    (free,) = {node.name for node in admin.cluster().nodes} - set(first.replicas)
    admin.move_partitions(name, 0, to=[free, first.replicas[0]])
    until(lambda: admin.describe_topic(name).partitions[0].replicas == (free, first.replicas[0]))

    try:
        admin.describe_topic("nothing")
    except zbroker.UnknownTopic:
        pass
    else:
        sys.exit("a topic that does not exist was described")

    # The end of the move begins a leader epoch, and a leader reports no offsets until its followers have joined it.
    topic = admin.describe_topic(name)
    while any(partition.high_watermark is None for partition in topic.partitions):
        topic = admin.describe_topic(name)

    print(msgspec.json.encode([topic, admin.describe_group(name), admin.cluster()]).decode())

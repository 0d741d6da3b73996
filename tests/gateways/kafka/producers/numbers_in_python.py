"""`CLIENT SETTINGS TOPIC`: sends 0, 1, 2, … idempotently until standard input closes, and prints `number offset`."""

import asyncio
import itertools
import json
import select
import sys
from functools import partial

client, settings, topic = sys.argv[1], json.loads(sys.argv[2]), sys.argv[3]
numbers = itertools.takewhile(lambda _: not select.select([0], [], [], 0.01)[0], itertools.count())
report = partial(print, flush=True)


def librdkafka():
    from confluent_kafka import Producer

    producer = Producer(settings | {"enable.idempotence": True, "socket.timeout.ms": 10_000})
    for number in numbers:
        producer.produce(
            topic, b"%d" % number, on_delivery=lambda error, sent: report(int(sent.value()), error or sent.offset())
        )
        producer.poll(0)
    producer.flush()


def kafka_python():
    from kafka import KafkaProducer

    producer = KafkaProducer(enable_idempotence=True, **settings)
    for number in numbers:
        sent = producer.send(topic, b"%d" % number)
        sent.add_callback(lambda found, number=number: report(number, found.offset)).add_errback(report, number)
    producer.close()


async def aiokafka():
    from aiokafka import AIOKafkaProducer

    async with AIOKafkaProducer(enable_idempotence=True, **settings) as producer:
        for number in numbers:
            sent = await producer.send(topic, b"%d" % number)
            sent.add_done_callback(lambda done, number=number: report(number, done.exception() or done.result().offset))
            await asyncio.sleep(0)


{"librdkafka": librdkafka, "kafka-python": kafka_python, "aiokafka": lambda: asyncio.run(aiokafka())}[client]()

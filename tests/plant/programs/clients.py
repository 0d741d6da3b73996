"""The plant's programs on zbroker's Python clients, written as the docs say: `clients.py PROGRAM TOPIC`.

Each uses its defaults, and goes on after the errors that the docs say are raised once.
"""

import json
import logging
import signal
import sys
from contextlib import contextmanager

from zbroker import (
    Consumer,
    Diverged,
    KeyValueTable,
    MemberFenced,
    Producer,
    TopicChanged,
    TransactionAborted,
    ZBrokerError,
)


@contextmanager
def reporting(*kinds):
    try:
        yield
    except kinds as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)


def produce(topic, **options):
    """Sends each line of its input, and prints the numbers that are acknowledged."""

    def report(number):
        def on_delivery(_metadata, error):
            if error is None:
                print(number)
            else:
                print(f"{type(error).__name__}: {error}", file=sys.stderr)

        return on_delivery

    with Producer(**options) as producer:
        for line in sys.stdin:
            key, value = line.split(" ", 1)
            producer.send(topic, value, key=key, on_delivery=report(json.loads(value)["n"]))


def produce_through_outbox(topic):
    produce(topic, outbox="outbox.db")


def consume(topic, group=None):
    with Consumer(None, topic, group=group, deserializer="json") as consumer:
        while True:
            with reporting(TopicChanged, Diverged, MemberFenced):
                for record in consumer.poll(1):
                    print(record.value["n"])


def consume_in_group(topic):
    consume(topic, group=topic)


def watch(topic):
    """Prints each change as the key, and `+` or `-`."""
    with KeyValueTable(None, topic) as table:
        for record in table.watch():
            print(record.key.decode(), "-" if record.value is None else "+")


def transform(topic):
    with (
        Producer(transactional_id=topic, serializer="json") as producer,
        Consumer(None, topic, group=topic, auto_commit=False, start="earliest", deserializer="json") as consumer,
    ):
        while True:
            with reporting(TopicChanged, Diverged, MemberFenced, TransactionAborted):
                if records := consumer.poll(1):
                    with producer.transaction() as tx:
                        for record in records:
                            tx.send(f"{topic}.out", {"n": record.value["n"]}, key=record.key)
                        tx.commit_offsets(consumer)


if __name__ == "__main__":
    logging.basicConfig(format="%(levelname)s: %(message)s")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with reporting(ZBrokerError):
        globals()[sys.argv[1]](sys.argv[2])
    sys.exit(1)

"""The plant's program on librdkafka: `kafka_client.py TOPIC SETTINGS SESSION_S COMMIT_S`.

It relays numbers at least once.
"""

import json
import os
import signal
import sys
import threading
import time

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer


def exit_on_failure(error, _message):
    if error is not None:
        print(error, file=sys.stderr)
        os._exit(1)  # an exception does not get through the library after a fatal error


def exit_if_fatal(error):
    if error.fatal():
        exit_on_failure(error, None)


def main(topic, settings, session_s, commit_s):
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    producer = Producer(
        settings | {"enable.idempotence": True, "on_delivery": exit_on_failure, "error_cb": exit_if_fatal}
    )
    member = {"group.id": topic, "auto.offset.reset": "earliest", "enable.auto.offset.store": False}
    quick = {
        "session.timeout.ms": session_s * 1000,
        "heartbeat.interval.ms": 1000,
        "auto.commit.interval.ms": commit_s * 1000,
    }
    consumer = Consumer(settings | member | quick | {"topic.metadata.refresh.interval.ms": 2000})
    consumer.subscribe([topic])
    while not stopping.is_set():
        message = consumer.poll(0.2)
        if message is None:
            continue
        if message.error():
            print(message.error(), file=sys.stderr)
            continue
        result = json.dumps({"n": json.loads(message.value())["n"]})
        producer.produce(f"{topic}.out", result, message.key(), timestamp=int(time.time() * 1000))
        producer.flush()
        try:
            consumer.store_offsets(message)
        except KafkaException as error:  # the partition is no longer assigned
            print(error, file=sys.stderr)
    consumer.close()


if __name__ == "__main__":
    try:
        main(sys.argv[1], json.loads(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
    except KafkaError as fatal:  # the library raises a fatal error, and does not pass it to `error_cb`
        sys.exit(str(fatal))

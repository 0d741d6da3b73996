"""Every way to write a record. Each function stores some readings, and returns when they are acknowledged."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import time

import confluent_kafka
import msgpack
import zmq
from gateways.kafka.kafka_clients import rdkafka
from msgspec import Raw
from support.bridges import count, tcp
from support.mqtt_devices import publish
from support.patience import PATIENCE
from support.rawclient import RawClient

from zbroker import AsyncProducer, Producer
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import Produce, ProduceReply
from zbroker.testing.nodes import wait_for


def send(setting, readings):
    with Producer(setting.servers, compression="zstd") as producer:
        for each in readings:
            producer.send(setting.topic, each.value, each.key, timestamp=each.timestamp)


def send_many_from_pandas(setting, readings):
    import pandas as pd

    values = pd.Series([each.value for each in readings], dtype=object)
    keys = pd.Series([each.key for each in readings])
    times = pd.to_datetime(pd.Series([each.timestamp for each in readings]), unit="ms", utc=True)
    with Producer(setting.servers) as producer:
        producer.send_many(setting.topic, values, keys, timestamps=times).result(PATIENCE)


def send_with_asyncio(setting, readings):
    async def send_all():
        async with AsyncProducer(setting.servers) as producer:
            for each in readings:
                await producer.send(setting.topic, each.value, each.key, timestamp=each.timestamp)

    asyncio.run(send_all())


def send_through_an_outbox(setting, readings):
    with Producer(setting.servers, outbox="outbox.db", compression="lz4") as producer:
        for each in readings:
            producer.send(setting.topic, each.value, each.key, timestamp=each.timestamp)
        producer.drain(PATIENCE)


def transaction_after_an_abort(setting, readings):
    with Producer(setting.servers, transactional_id=setting.topic) as producer:
        for aborts in (True, False):
            with contextlib.suppress(InterruptedError), producer.transaction() as transaction:
                for each in readings:
                    transaction.send(setting.topic, each.value, each.key, timestamp=each.timestamp)
                producer.flush()
                if aborts:
                    raise InterruptedError


def client_without_bin(setting, readings):
    """Packs all bytes as MessagePack's `str`, as PHP does."""
    times = [each.timestamp for each in readings]
    records = [(each.timestamp - min(times), each.key, each.value, ()) for each in readings]
    packed = [Raw(msgpack.packb(record, use_bin_type=False)) for record in records]
    batch = encode_batch(packed, base_timestamp=min(times), max_timestamp=max(times))
    with RawClient(setting.servers) as client:
        reply = client.ask(Produce(topic=setting.topic, partition=0), batch)
    assert isinstance(reply, ProduceReply), reply


def kafka_producer(setting, readings):
    errors = []
    producer = confluent_kafka.Producer(rdkafka(setting.node.kafka, setting.node.key))
    producer.list_topics(setting.topic, PATIENCE)
    for each in readings:
        producer.produce(
            setting.topic,
            each.value,
            each.key,
            timestamp=each.timestamp,
            callback=lambda error, _: errors.append(error),
        )
    producer.flush(PATIENCE)
    assert errors == [None] * len(readings)


def produce_command(setting, readings):
    lines = [json.dumps(_as_object(each)) for each in readings]
    setting.run("produce", setting.topic, "--json", data="\r\n".join(lines).encode("utf-16"))
    for each in readings:
        each.is_history = each.timestamp < (time.time() - 3600) * 1000


def http_batch(setting, readings):
    setting.request(f"/topics/{setting.topic}/records", json.dumps([*map(_as_object, readings)]))


def http_body(setting, readings):
    for each in readings:
        setting.request(f"/topics/{setting.topic}", each.value, key=each.key, timestamp=each.timestamp)


def console_form(setting, readings):
    for each in readings:
        value = ("null", "") if each.value is None else ("hex", each.value.hex())
        answer = setting.visitor.post("produce", name=setting.topic, key=("text", each.key), value=value)
        assert answer.status == 200, answer.body


def plain_without_ticket(setting, readings):
    for each in readings:
        reply = setting.ask_plain_port("produce", setting.topic, each.key, each.value)
        assert reply[0] == b"ok", reply


def plain_long_form(setting, readings):
    _, ticket = setting.ask_plain_port("ticket", setting.topic, "form=long")
    frames = []
    for each in readings:
        about = f"{each.timestamp} deleted" if each.value is None else str(each.timestamp)
        frames += [about, each.key, each.value or b"", b""]
    reply = setting.ask_plain_port("produce", ticket, *frames)
    assert reply[0] == b"ok", reply


def zeromq_source(setting, readings):
    address = tcp()
    with setting.bridge_from(f"rep:{address}", "--bind"), zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.linger = 0
        socket.connect(address)
        for each in readings:
            socket.send_multipart([each.key.encode(), each.value])
            assert socket.poll(PATIENCE * 1000)
            assert socket.recv() == b"OK"


def mqtt_source(setting, readings):
    end = count(setting.admin, setting.topic) + len(readings)
    with setting.bridge_from(f"{setting.mosquitto.url}/{setting.topic}/#"):
        for each in readings:
            each.key = f"{setting.topic}/{each.key}"
            setting.mosquitto.publish(each.key, [each.value])
        wait_for(lambda: count(setting.admin, setting.topic) >= end, PATIENCE, "the MQTT messages")


def mqtt_device(setting, readings):
    with setting.mqtt_server.connect() as client:
        publish(client, [(each.key, each.value) for each in readings])


def _as_object(reading):
    value = None if reading.value is None else {"base64": base64.b64encode(reading.value).decode()}
    return {"key": reading.key, "timestamp": reading.timestamp, "value": value}


WAYS_IN = (
    send, send_many_from_pandas, send_with_asyncio, transaction_after_an_abort, client_without_bin, kafka_producer,
    produce_command, http_batch, http_body, console_form, zeromq_source, mqtt_source, plain_without_ticket,
    plain_long_form, send_through_an_outbox, mqtt_device,
)  # fmt: skip
WITHOUT_TOMBSTONES = (http_body, zeromq_source, mqtt_source, mqtt_device, plain_without_ticket)
WITH_ARRIVAL_TIME = (console_form, zeromq_source, mqtt_source, mqtt_device, plain_without_ticket)

"""Every way to read records.

Each function returns its rows and its warnings. A row is a dict with those attributes of a `Reading` that the way
shows. A way that stops at unreadable records does what its message advises.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import sqlite3
import time

import confluent_kafka
import pyarrow.parquet as pq
import zmq
from gateways.kafka.kafka_clients import rdkafka
from records.mqtt_server import SESSION
from records.rows import from_content, from_csv, from_http, from_records, from_table, to_bytes
from support.bridges import stored, tcp
from support.patience import PATIENCE

import zbroker
from zbroker import Consumer, InvalidRecord, QueueWorker
from zbroker.errors import AppFailed
from zbroker.streams import App
from zbroker.testing.nodes import wait_for

# The whole topic ---


def consumer(setting):
    records = []
    said = ""
    with Consumer(setting.servers, setting.topic, start="earliest", until_end=True) as reader:
        while not reader.ended:
            try:
                records += reader.poll(PATIENCE)
            except InvalidRecord as error:
                said += str(error)
                reader.skip_damaged()
    return from_records(records), said


def queue(setting):
    jobs = []
    name = setting.new_name()
    setting.admin.declare_queue(name, setting.topic)
    with QueueWorker(setting.servers, setting.topic, queue=name) as worker:
        worker.run(jobs.append, prefetch=100, until_empty=True)
    said = ""
    if setting.admin.describe_queue(name).lost:
        said = wait_for(lambda: re.search(f"{name}.*malformed.*", setting.node.said()), PATIENCE)[0]
    setting.admin.delete_queue(name)
    return from_records(jobs), said


def kafka_consumer(setting):
    rows = []
    said = ""
    settings = rdkafka(
        setting.node.kafka, setting.node.key, group_id=setting.new_name(), enable_partition_eof=True,
        enable_auto_commit=False, fetch_wait_max_ms=10, fetch_error_backoff_ms=10,
    )  # fmt: skip
    unfinished = set(range(setting.plant.partitions))
    with contextlib.closing(confluent_kafka.Consumer(settings)) as reader:
        reader.list_topics(setting.topic, PATIENCE)
        reader.assign([confluent_kafka.TopicPartition(setting.topic, number, 0) for number in unfinished])
        while unfinished:
            message = reader.poll(PATIENCE)
            if not message.error():
                rows.append(
                    {"key": message.key().decode(), "timestamp": message.timestamp()[1], "value": message.value()}
                )
            elif message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF:
                unfinished.discard(message.partition())
            else:
                advice = rf"{setting.topic}/(\d+) cannot be read.*seek to offset (\d+)"
                found = wait_for(lambda advice=advice: re.search(advice, setting.node.said()), PATIENCE, advice)
                said = found[0]
                reader.seek(confluent_kafka.TopicPartition(setting.topic, int(found[1]), int(found[2])))
    return rows, said


def plain_reader(setting, options=(), frames_a_record=3):
    rows = []
    said = ""
    _, cursor = setting.ask_plain_port("consume", setting.topic, "from=earliest", "max=23", *options)
    deadline = time.monotonic() + PATIENCE
    while len(rows) < len(setting.plant.readings) or (setting.plant.has_bad_batch and not said):
        assert time.monotonic() < deadline, (len(rows), said)
        status, cursor, *frames = setting.ask_plain_port("fetch", cursor)
        if status == b"warning":
            said += frames[1].decode()
            continue
        for start in range(0, len(frames), frames_a_record):
            about, key, value = frames[start : start + 3]
            _, _, timestamp, *deleted = about.split()
            rows.append({"key": key.decode(), "timestamp": int(timestamp), "value": None if deleted else value})
    setting.ask_plain_port("leave", cursor)
    return rows, said


def plain_member_in_long_form(setting):
    return plain_reader(setting, (f"group={setting.new_name()}", "form=long"), frames_a_record=4)


def stream_app(setting):
    results = setting.new_topic()
    errors = setting.new_topic()
    app = App(results, on_error=errors, tasks=1)
    deserializer = "msgpack" if setting.plant.msgpack_schema else "json"
    app.stream(setting.topic, dict | list | float | str | None, deserializer=deserializer).map(
        lambda value: [value]
    ).to(results)
    said = ""
    try:
        app.run(setting.servers, until_end=True)
    except AppFailed as error:
        said = str(error)
        setting.run(*_advised_command(said), "--yes")
        app.run(setting.servers, until_end=True)
    rows = []
    for record in stored(setting.servers, errors):
        # An app that expects JSON reports a map in MessagePack, although that value has a number.
        is_map = deserializer == "json" and record.value.startswith(b"\x82")
        rows.append({"key": record.key.decode()} | ({"value": record.value} if is_map else {"number": None}))
    for record in stored(setting.servers, results):
        rows.append({"key": record.key.decode(), **from_content(json.loads(record.value)[0])})
    return rows, said


def topic_sink(setting):
    copy = setting.new_topic()
    said = _run_sink(setting, f"topic:{copy}")
    return from_records(stored(setting.servers, copy)), said


def sql_sink(setting):
    errors = setting.new_topic()
    file = setting.folder / "plant.db"
    said = _run_sink(setting, f"sql:sqlite:///{file}", "--table", "readings", "--errors-to", errors)
    with contextlib.closing(sqlite3.connect(file)) as database:
        database.row_factory = sqlite3.Row
        rows = from_table(setting, map(dict, database.execute("select * from readings")))
    misfits = from_records(stored(setting.servers, errors))
    assert not misfits or errors in said
    return rows + [row | {"number": None} for row in misfits], said


def mqtt_sink(setting):
    prefix = setting.new_name()
    with setting.mosquitto.subscription(f"{prefix}/#") as messages:
        said = _run_sink(setting, f"{setting.mosquitto.url}/{prefix}/{{key}}")
        setting.mosquitto.publish(f"{prefix}/end", [b""])
        wait_for(lambda: (f"{prefix}/end", b"") in messages, PATIENCE, "the last MQTT message")
    return [{"key": name.partition("/")[2], "payload": payload} for name, payload in messages[:-1]], said


def mqtt_session(setting):
    server = setting.mqtt_server
    messages = []
    live = sum(not each.is_history for each in setting.plant.readings)
    with server.connect(SESSION, messages):
        wait_for(lambda: len(messages) >= live, PATIENCE, "the session's messages")
    if setting.plant.has_bad_batch:
        wait_for(lambda: "offset" in server.said, PATIENCE, "the server's warning")
    return [{"key": name, "payload": payload} for name, payload in messages], server.said


def page_posted_back(setting):
    copy = setting.new_topic()
    if setting.plant.msgpack_schema:
        setting.admin.set_schema(copy, setting.plant.msgpack_schema, encoding="msgpack")
    said = ""
    for page in _pages(setting, setting.topic, {}):
        said += _describe_gaps(page["gaps"])
        if page["records"]:
            setting.request(f"/topics/{copy}/records", json.dumps(page))
    return [from_http(record) for page in _pages(setting, copy, {}) for record in page["records"]], said


def archive_files(setting):
    said = _archive(setting)
    return from_table(setting, pq.read_table(setting.folder / "archive" / setting.topic).to_pylist()), said


# The period ---


def consume_as_json(setting):
    output, said = _consume(setting, "--json")
    records = [json.loads(line) for line in output.splitlines()]
    return [
        {"key": each["key"], "timestamp": each["timestamp"], "value": to_bytes(each["value"])} for each in records
    ], said


def consume_as_csv(setting):
    output, said = _consume(setting, "--csv", "--field", setting.plant.field, "--field", "serial")
    return from_csv(setting, output), said


def consume_as_parquet(setting):
    file = setting.folder / "export.parquet"
    _, said = _consume(setting, "--parquet", file)
    return from_table(setting, pq.read_table(file).to_pylist()), said


def http_pages(setting):
    pages = list(_pages(setting, setting.topic, _period_parameters(setting)))
    rows = [from_http(record) for page in pages for record in page["records"]]
    return rows, _describe_gaps(gap for page in pages for gap in page["gaps"])


def http_csv(setting):
    answer = setting.ask(f"/topics/{setting.topic}/records", format="csv", **_period_parameters(setting))
    if answer.status != 200:
        return None, answer.json["detail"]
    return from_csv(setting, answer.body), ""


def http_events_as_text(setting):
    body = setting.request("/events", topic=setting.topic, values="text", **_period_parameters(setting)).body
    events = [json.loads(data) for data in re.findall(rb"(?m)^data: (.*)$", body)]
    rows = []
    for each in filter(lambda event: "offset" in event, events):
        value = each["value"] if "value" in each else {"base64": each["value_base64"]}
        rows.append({"key": each["key"], "timestamp": each["timestamp"], "value": to_bytes(value)})
    return rows, _describe_gaps(event for event in events if "reason" in event)


def zeromq_sink(setting):
    address = tcp()
    with zmq.Context() as context, context.socket(zmq.PULL) as socket:
        socket.rcvtimeo = int(PATIENCE * 1000)
        socket.bind(address)
        options = [*_period_options(setting), "--skip-unreadable"]
        bridge = setting.start("bridge", f"topic:{setting.topic}", f"push:{address}", *options)
        assert bridge.wait() == int(setting.plant.has_bad_batch), bridge.said
        count = int(re.search(r"bridge ended: (\d+)", bridge.said)[1])
        messages = [socket.recv_multipart() for _ in range(count)]
    return [{"key": key.decode(), "payload": payload} for key, payload in messages], bridge.said


def live_query(setting, archive=""):
    period = _period_parameters(setting)
    with setting.warnings() as warnings:
        result = zbroker.query(
            f'select * from "{setting.topic}"', servers=setting.servers, archive=archive, start=period["from"],
            until=period["until"], timeout=PATIENCE,
        )  # fmt: skip
        rows = result.to_arrow_reader().read_all().to_pylist()
    said = "\n".join(warnings)
    assert "_misfits" in said or not any(row["_misfits"] for row in rows)
    return from_table(setting, rows), said


def archive_query(setting):
    _archive(setting)
    return live_query(setting, setting.folder / "archive")


def replay(setting):
    said = _archive(setting)
    copy = setting.new_topic()
    source = f"parquet:{setting.folder / 'archive' / setting.topic}"
    said += setting.run("bridge", source, f"topic:{copy}", *_period_options(setting)).said
    return from_records(stored(setting.servers, copy)), said


WHOLE_TOPIC = (
    consumer,
    queue,
    kafka_consumer,
    plain_reader,
    plain_member_in_long_form,
    stream_app,
    topic_sink,
    sql_sink,
    mqtt_sink,
    mqtt_session,
    page_posted_back,
    archive_files,
)
PERIOD = (
    consume_as_json, consume_as_csv, consume_as_parquet, http_pages, http_csv, http_events_as_text, zeromq_sink,
    live_query, archive_query, replay,
)  # fmt: skip


# Requests ---


def _period_parameters(setting):
    plant = setting.plant
    return {"from": plant.format_time(plant.period.start), "until": plant.format_time(plant.period.stop)}


def _period_options(setting):
    return [f"--{name}={limit}" for name, limit in _period_parameters(setting).items()]


def _advised_command(message):
    return shlex.split(re.search(r"`zbroker (.*?)`", message)[1])


def _consume(setting, *options):
    words = ["consume", setting.topic, *_period_options(setting), *options]
    command = setting.start(*words)
    if command.wait() != 0:
        assert "--skip-unreadable" in command.said
        command = setting.start(*words, "--skip-unreadable")
        assert command.wait() == 1
    return command.output, command.said


def _run_sink(setting, sink, *options):
    words = ["bridge", f"topic:{setting.topic}", sink, "--group", setting.new_name(), "--from=earliest", "--until-end"]
    bridge = setting.start(*words, *options, "--skip-unreadable")
    assert bridge.wait() == int(setting.plant.has_bad_batch), bridge.said
    return bridge.said


def _archive(setting):
    """Archives the topic unless that has been done, and returns the bridge's warnings."""
    log = setting.folder / "archive.log"
    if not log.exists():
        log.write_text(_run_sink(setting, f"parquet:{setting.folder / 'archive'}"))
    return log.read_text()


def _pages(setting, topic, parameters):
    while True:
        page = setting.request(f"/topics/{topic}/records", limit=23, **parameters).json
        yield page
        if not page["more"]:
            return
        parameters = parameters | {"from": page["next"]}


def _describe_gaps(gaps):
    return "".join(gap["detail"] for gap in gaps)

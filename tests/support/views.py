"""Views in the test's own process. In SQL and options, T, U and V stand for topics that no other test has."""

from __future__ import annotations

import contextlib
import json
import re

import zbroker
from support.patience import PATIENCE
from zbroker import Consumer, Producer
from zbroker.data.queries.json_rows import json_row, with_quoted_nan
from zbroker.data.views.definition import Definition
from zbroker.data.views.view import Messages
from zbroker.data.views.worker import Settings, Worker
from zbroker.formats.times import now_ms
from zbroker.shared.topics import DAY
from zbroker.testing.nodes import wait_for

TODAY = now_ms() // DAY * DAY


def in_order(rows):
    """Returns rows in an order that does not depend on whether a whole number has a fraction."""
    return sorted(rows, key=lambda row: re.sub(r"\.0\b", "", json.dumps(row)))


def records_of(servers, topic, **options):
    with Consumer(servers, topic, start="earliest", until_end=True, deserializer="json", **options) as consumer:
        return list(consumer)


def rows_of(servers, topic, **options):
    newest = {record.key: record.value for record in records_of(servers, topic, **options)}
    return in_order(row for row in newest.values() if row is not None)


class Running:
    """A worker, and the lines of its log."""

    def __init__(self, definitions, settings):
        self.log = []
        self.worker = Worker(definitions, settings, lambda _name: Messages(self.log.append, self.log.append))

    def until(self, condition, what="the worker"):
        def step():
            self.worker.step()
            return condition()

        return wait_for(step, PATIENCE, what)

    def settle(self):
        """Steps until each view is up to date."""
        jobs = self.worker._jobs.values()

        def is_settled():
            assert not self.worker.is_over, self.worker.errors
            return not self.worker.errors and all(job.view.is_current for job in jobs)

        self.until(is_settled, "the views to settle")

    def trouble(self, name):
        return self.until(lambda: self.worker.troubles.get(name), f"a trouble of {name}")

    @property
    def said(self):
        return "\n".join(self.log)


class Site(contextlib.ExitStack):
    """The topics T and U, and the view V."""

    def __init__(self, servers, admin, name):
        super().__init__()
        self.servers = servers
        self.admin = admin
        self.t, self.u, self.v = name, f"{name}u", f"{name}v"
        self.producer = self.enter_context(Producer(servers))

    def afresh(self):
        """Returns the same site with a producer that knows nothing of the topics yet."""
        return Site(self.servers, self.admin, self.t)

    def named(self, text):
        return re.sub(r"\b[TUV]\b", lambda found: getattr(self, found[0].lower()), text)

    def create(self, topic="T", partitions=1, **settings):
        self.admin.create_topic(self.named(topic), partitions, **settings)

    def send(self, *values, to="T", key="a", at=None, **options):
        for value in values:
            encoded = json.dumps(value) if isinstance(value, dict) else value
            delivery = self.producer.send(self.named(to), encoded, key, timestamp=at, **options)
        delivery.result(PATIENCE)

    def definition(self, sql, *, time_zone="UTC", whole=(), **options):
        return Definition(self.named(sql), time_zone=time_zone, whole=tuple(map(self.named, whole)), **options)

    def start_all(self, definitions, **settings):
        running = Running(definitions, Settings(self.servers, timeout=PATIENCE, **settings))
        self.callback(running.worker.close)
        return running

    def start(self, sql, **options):
        return self.start_all({self.v: self.definition(sql, **options)})

    def refresh(self, sql, **options):
        """Runs V as `--until-end` does, and returns its log. Raises its error."""
        running = self.start_all({self.v: self.definition(sql, **options)}, until_end=True)
        running.worker.run()
        running.worker.close()
        for error in running.worker.errors.values():
            raise error
        return running.said

    def rows(self, topic="V"):
        return rows_of(self.servers, self.named(topic))

    def records(self, topic="V"):
        return records_of(self.servers, self.named(topic))

    def query(self, sql, *, time_zone="UTC", **options):
        result = zbroker.query(self.named(sql), servers=self.servers, time_zone=time_zone, timeout=PATIENCE, **options)
        return in_order(json.loads(with_quoted_nan(row)) for (row,) in result.project(json_row(result)).fetchall())

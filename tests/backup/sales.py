"""An app that counts sales by shop into a table, and whose topics are deleted and restored."""

from __future__ import annotations

import itertools

from zbroker import Admin, Consumer, Producer
from zbroker.backup import backup, restore
from zbroker.streams import App, count
from zbroker.streams.admin import AppAdmin
from zbroker.streams.afresh import FreshStart

_names = itertools.count()


class Sales:
    """A shop's name is a letter, so a string is a series of sales."""

    def __init__(self, servers, folder):
        self.servers, self.folder = servers, folder
        self.name = f"sales{next(_names)}"
        self.input, self.output = f"{self.name}.in", f"{self.name}.out"
        with Admin(servers) as admin:
            admin.create_topic(self.input)

    def app(self, without="", pipeline="totals", **settings):
        app = App(self.name, state_dir=self.folder / "state", **settings)
        sales = app.stream(self.input).filter(lambda sale: sale["shop"] != without)
        sales.key("shop").aggregate(n=count()).to_table(self.output, name=pipeline)
        return app

    def sell(self, shops, partition=0):
        with Producer(self.servers, serializer="json") as producer:
            for shop in shops:
                producer.send(self.input, {"shop": shop}, partition=partition)

    def run(self, shops="", **program):
        self.sell(shops)
        self.app(**program).run(self.servers, until_end=True)
        return self.rows()

    def results(self):
        with Consumer(self.servers, self.output, start="earliest", until_end=True, deserializer="json") as consumer:
            return list(consumer)

    def rows(self):
        latest = {record.key.decode(): record.value for record in self.results()}
        return {shop: row["n"] for shop, row in latest.items() if row}

    def afresh(self):
        with AppAdmin(self.servers) as admin:
            FreshStart(admin, self.app().pipelines()).apply()

    def reset(self):
        with AppAdmin(self.servers) as admin:
            admin.reset_app(self.name)

    def back_up(self):
        self.saved = self.folder / f"backup{next(_names)}"
        assert backup(self.servers, self.saved, [f"*{self.name}.*"]).problems == []

    def restore(self, *topics):
        """Deletes some topics, or else all, and restores them from the last backup."""
        with Admin(self.servers) as admin:
            for topic in topics or [one.name for one in admin.topics() if f"{self.name}." in one.name]:
                admin.delete_topic(topic)
        return restore(self.servers, self.saved, topics)

"""A table's reader and writer as a client of the simulated cluster."""

from __future__ import annotations

from zbroker.client.admin.requests import AdminRequests
from zbroker.client.table.reader import TableReader
from zbroker.client.table.writer import TableWriter
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import ProduceReply
from zbroker.testing.simulator.clients import SimulatedClient


class SimulatedTable(SimulatedClient):
    """Runs operations as `KeyValueTable` does. `reply_loss`: how likely a write's reply is lost with its connection."""

    def __init__(self, cluster, timeout=10.0, prefix=b""):
        super().__init__(f"table{len(cluster.clients)}", cluster)
        self.metadata.follow_changes()
        self.requests = AdminRequests(self.network, self.metadata, self.rng.random)
        self.reader = TableReader("t", timeout, lambda: self.now, prefix)
        self.writer = TableWriter(self.reader, lambda: 1_790_000_000 + self.now)
        self.reply_loss = 0.0
        self.duplicates = 0

    def step(self):
        return self.requests.step(self.now)

    def on_reply(self, node, reply, body):
        if isinstance(reply, ProduceReply):
            if self.rng.random() < self.reply_loss:
                self.connection_lost(node)
                return
            self.duplicates += reply.duplicate
        super().on_reply(node, reply, body)

    def start(self, operation):
        """Returns a list that gets the operation's result or error."""
        ended = []

        def go_on(outcomes):
            try:
                (request,) = operation.send(outcomes)
            except StopIteration as end:
                ended.append(end.value)
            except ZBrokerError as error:
                ended.append(error)
            else:
                self.requests.submit(request, answered, self.reader.timeout, self.now)
                self.wake_soon()

        def answered(outcome):
            self.cluster.timeline.after(10, lambda: go_on([outcome]))

        go_on(None)
        return ended

    def call(self, operation):
        ended = self.start(operation)
        self.cluster.run_until(lambda: ended, 120, "the operation's end")
        if isinstance(ended[0], ZBrokerError):
            raise ended[0]
        return ended[0]

    def put(self, key, value, expected=None):
        return self.call(self.writer.write(key, value, expected))

    def items(self):
        self.call(self.reader.catch_up())
        return {key: record.value for key, record in self.reader.copy.records.items()}

    def changes(self):
        return [(record.key, record.value) for record in self.call(self.reader.changes())]

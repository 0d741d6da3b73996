"""`zbroker produce` against a real node, with the command in this process."""

import itertools
import json

from click.testing import CliRunner

from zbroker import Consumer
from zbroker.cli.commands import produce as command
from zbroker.cli.commands import topic as topic_commands

NUMBERS = itertools.count()


class Topic:
    def __init__(self, admin, **settings):
        self.admin = admin
        self.name = f"once-{next(NUMBERS)}"
        admin.create_topic(self.name, **settings)

    def load(self, data, *options, status=0, name="logger"):
        """Returns what the command says."""
        arguments = [self.name, "--servers", self.admin.address, *(["--once", name] if name else []), *options]
        done = CliRunner().invoke(command.produce, arguments, input=data, catch_exceptions=False)
        assert done.exit_code == status, done.output
        return done.output

    def erase(self, *options, status=0, answer=None):
        """Returns what `topic erase` says."""
        arguments = ["erase", self.name, "--servers", self.admin.address, *options]
        done = CliRunner().invoke(topic_commands.topic, arguments, input=answer, catch_exceptions=False)
        assert done.exit_code == status, done.output
        return done.output

    def records(self):
        with Consumer(self.admin.address, self.name, start="earliest", until_end=True) as consumer:
            return list(consumer)

    def values(self):
        return [json.loads(record.value) for record in self.records()]

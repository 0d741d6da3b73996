"""The part that tells people: `zbroker notify`, with a webhook at its outer end."""

from __future__ import annotations

import re

from plant.outcomes import Promise
from plant.part import ZBROKER, Reader
from support.inboxes import Webhook


class Notify(Reader):
    """It has an administrator's key, so it also reports the event itself, and keeps its table in the cluster."""

    name = "notify"
    title = "`zbroker notify --topic`"
    promise = Promise.AT_LEAST_ONCE

    def rights(self):
        return {"admin": True}

    def set_up(self):
        self._webhook = self.plant.enter_context(Webhook())
        self.variables["ZBROKER_NOTIFY"] = self._webhook.url

    def command(self):
        return [*ZBROKER, "notify", "--topic", self.name, "--group", self.name, "--after", "2s"]

    def results(self):
        lines = [line for message in self._webhook.messages for line in message.body.splitlines()]
        numbers = []
        for line in lines:
            if found := re.fullmatch(r'notify \d+: \{"n": (\d+),.*?(?: \((\d+) times\))?', line):
                numbers += [int(found[1])] * int(found[2] or 1)
        return numbers

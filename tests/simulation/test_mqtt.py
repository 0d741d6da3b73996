"""MQTT servers and devices under the faults of a simulated cluster, and mistakes that the rules must notice.

`pytest -m "" tests/simulation/test_mqtt.py` runs all seeds.
"""

from __future__ import annotations

import pytest
from simulation.mqtt_run import Run

from zbroker.gateways.mqtt.sessions.changes import Changes
from zbroker.gateways.mqtt.store.log import Log
from zbroker.gateways.mqtt.store.writer import Writer

SEEDS = 500
IN_CI = 3
SEARCHED = 40
"""Seeds within which a mistake has to be noticed."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", [pytest.param(at, marks=[pytest.mark.soak] * (at >= IN_CI)) for at in range(SEEDS)])
def test_no_message_is_lost_or_doubled_and_no_will_is_false(seed):
    run = Run(seed).run()
    assert not run.problems, run.faults
    assert run.acknowledged


def acknowledge_before_the_commit(patch):
    def append(self, writer, write, *sender):
        write.is_done = True
        write.on_done(write)
        original(self, writer, write, *sender)

    original = Log.append
    patch.setattr(Log, "append", append)


def leave_the_fence_out(patch):
    async def fence(self):
        self.end = await self.find_end()

    patch.setattr(Writer, "fence", fence)


def answer_before_the_session_is_saved(patch):
    patch.setattr(Changes, "send_when_saved", lambda _self, session, packet, *_shares: session.link.send(packet))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "rules"),
    [
        (acknowledge_before_the_commit, ("stored: the log lacks",)),
        (leave_the_fence_out, ("fence:",)),
        (answer_before_the_session_is_saved, ("stored:", "received:", "shared:")),
    ],
)
def test_a_mistake_is_noticed(mistake, rules, monkeypatch):
    mistake(monkeypatch)
    assert any(problem.startswith(rules) for seed in range(SEARCHED) for problem in Run(seed).run().problems)

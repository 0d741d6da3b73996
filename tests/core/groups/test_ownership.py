"""At most one owner at any time, whatever comes in whatever order; everyone is served once all is well."""

from __future__ import annotations

import pytest
from core.groups.simulated_group import GROUP, ScriptedMember, SimulatedGroup, as_plain, check_state
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from zbroker.core.groups.records import decode
from zbroker.core.groups.state import GroupsState


class Ownership(RuleBasedStateMachine):
    """Members come, go, crash and are slow; requests and replies are late or lost; coordinators fail over."""

    def __init__(self) -> None:
        super().__init__()
        self.topics = {"a": 5, "b": 3}
        self.simulation = SimulatedGroup(**self.topics)

    @initialize(count=st.integers(1, 3))
    def begin(self, count: int) -> None:
        for _ in range(count):
            self.simulation.join("a")

    def pick(self, number: int) -> ScriptedMember:
        alive = [member for member in self.simulation.members if not member.gone]
        return alive[number % len(alive)]

    def is_anybody_there(self) -> bool:
        return any(not member.gone for member in self.simulation.members)

    @precondition(lambda self: sum(not each.gone for each in self.simulation.members) < 5)
    @rule(both=st.booleans(), instance=st.sampled_from([None, None, "i1", "i2"]))
    def join(self, both: bool, instance: str | None) -> None:
        for member in self.simulation.members:
            if instance is not None and member.instance == instance:
                member.kill()  # one process at a time has the name
        self.simulation.join(*(("a", "b") if both else ("a",)), instance=instance)

    @rule(number=st.integers(0, 30), late=st.booleans())
    def deliver(self, number: int, late: bool) -> None:
        channels = [
            channel for member in self.simulation.members for channel in member.channels
            if channel.requests and (late or channel is member.channel)
        ]  # fmt: skip
        if channels:
            self.simulation.deliver(channels[number % len(channels)])

    @rule(share=st.integers(0, 3))
    def commit_log(self, share: int) -> None:
        pending = len(self.simulation.log) - self.simulation.committed
        self.simulation.commit_log(self.simulation.committed + pending * share // 3)

    @precondition(is_anybody_there)
    @rule(number=st.integers(0, 10))
    def receive(self, number: int) -> None:
        self.pick(number).receive()

    @rule()
    def flow(self) -> None:
        """A moment in which all goes well."""
        for member in self.simulation.members:
            self.simulation.deliver(member.channel)
        self.simulation.commit_log()
        for member in self.simulation.members:
            if not member.gone:
                member.receive()

    @precondition(is_anybody_there)
    @rule(number=st.integers(0, 10))
    def release(self, number: int) -> None:
        self.pick(number).release()

    @precondition(is_anybody_there)
    @rule(number=st.integers(0, 10))
    def give_up_waiting(self, number: int) -> None:
        self.pick(number).reopen()

    @precondition(is_anybody_there)
    @rule(number=st.integers(0, 10), offset=st.integers(0, 99))
    def commit_offsets(self, number: int, offset: int) -> None:
        self.pick(number).commit(offset)

    @precondition(is_anybody_there)
    @rule(number=st.integers(0, 10), restart=st.booleans())
    def leave(self, number: int, restart: bool) -> None:
        member = self.pick(number)
        member.held = set()
        member.heartbeat(epoch=-2 if restart else -1)
        member.kill()

    @precondition(is_anybody_there)
    @rule(number=st.integers(0, 10))
    def crash(self, number: int) -> None:
        self.pick(number).kill()

    @rule(ms=st.sampled_from([1, 100, 100, 1000, 3000, 9000]))
    def time(self, ms: int) -> None:
        for _ in range(max(1, ms // 500)):
            self.simulation.tick(min(ms, 500))
        for member in self.simulation.members:
            if not member.gone:
                member.check_session()

    @rule(share=st.integers(0, 2))
    def fail_over(self, share: int) -> None:
        simulation = self.simulation
        kept = simulation.committed + (len(simulation.log) - simulation.committed) * share // 2
        simulation.fail_over(kept)

    @rule(count=st.integers(3, 7), there=st.booleans())
    def change_topics(self, count: int, there: bool) -> None:
        self.topics["a"] = max(self.topics["a"], count)
        self.topics.pop("b", None)
        if there:
            self.topics["b"] = 3
        self.simulation.set_topics(**self.topics)

    @invariant()
    def nobody_shares(self) -> None:
        self.simulation.check()

    def teardown(self) -> None:
        simulation = self.simulation
        for member in simulation.members:
            if not member.gone:
                member.reopen()
        simulation.settle()
        simulation.check()
        group = simulation.state.groups.get(GROUP)
        members = {} if group is None else group.members
        owned = sorted(each for member in members.values() for each in member.assigned)
        wanted = {topic for member in members.values() for topic in member.value.subscribed_topics}
        assert owned == sorted(
            (f"id-{topic}", number) for topic in wanted for number in range(self.topics.get(topic, 0))
        )
        assert as_plain(simulation.replay()) == as_plain(simulation.state)
        state = GroupsState()
        for key, value in simulation.log:  # each beginning of the log, as another node may have it
            state.apply(decode(key, value))
            check_state(state)


Ownership.TestCase.settings = settings(
    max_examples=150, stateful_step_count=80, deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)  # fmt: skip
TestOwnership = pytest.mark.slow(Ownership.TestCase)

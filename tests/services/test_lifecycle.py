"""The state machine of a service, through reboots, reloads and wrong clocks."""

from datetime import UTC
from pathlib import Path

import pytest
from msgspec.structs import replace

from zbroker.base.service_reports import HUNG_S, SIGN_OF_LIFE
from zbroker.node.config.services import ServiceConfig
from zbroker.node.services.lifecycle import Lifecycle, Orders
from zbroker.node.services.output import Output

HOUR = 3600
DAY = 24 * HOUR
MIDNIGHT = 20_000 * DAY


class Machine:
    """A node with one service, by default a job at 02:00. Times are seconds since the first midnight."""

    def __init__(self, schedule="0 2 * * *", **entry):
        config = ServiceConfig(
            name="job", words=("job",), nodes=("hall",), folder=Path(), file=Path(), schedule=schedule, **entry
        )
        self.orders = Orders(config, is_stopped=False)
        self.notes = []
        self.reports = []
        self.life = None
        self.boot(0)

    def boot(self, now):
        stored = self.life and self.life.schedule.last
        self.life = Lifecycle("job", now, stored, lambda _, **facts: self.reports.append(facts), self.notes.append)
        return self.tick(now, is_closing=False)

    def tick(self, now, **orders):
        self.now = now
        self.orders = self.orders._replace(**orders)
        self.life.on_tick(self.orders, now, MIDNIGHT + now, UTC)
        if self.life.state == "starting":
            self.life.on_started(7, now)
        return self.life.state

    def reload(self, now, **entry):
        return self.tick(now, config=replace(self.orders.config, **entry))

    def end(self, status=0):
        self.life.on_ended(status, self.orders, self.now, MIDNIGHT + self.now)

    def failure(self):
        failure = self.life.failure(self.orders, self.now)
        return failure and failure.last_exit


@pytest.mark.parametrize("is_orderly", [True, False])
@pytest.mark.parametrize(("catch_up", "starts"), [(True, 3), (False, 1)])
def test_a_run_that_ends_its_node_is_repeated_a_limited_number_of_times(is_orderly, catch_up, starts):
    machine = Machine(catch_up=catch_up)
    states = [machine.tick(2 * HOUR)]
    for _ in range(5):
        if is_orderly and machine.tick(machine.now, is_closing=True) == "stopping":
            machine.end(-15)
        states.append(machine.boot(machine.now + 100))
    assert states.count("running") == starts
    assert "was interrupted" in machine.failure()
    assert machine.tick(DAY + 2 * HOUR) == "running"
    machine.end()
    assert machine.failure() is None


def test_a_new_schedule_lets_the_run_finish_and_a_new_command_repeats_it():
    machine = Machine()
    machine.tick(2 * HOUR)
    assert machine.reload(3 * HOUR, schedule="0 14 * * *") == "running"
    assert machine.reload(3 * HOUR, schedule="0 15 * * *", words=("other",)) == "stopping"
    machine.end(-15)
    assert machine.tick(3 * HOUR) == "running"


def test_a_new_schedule_keeps_a_missed_run_or_says_that_it_is_skipped():
    machine = Machine()
    assert machine.reload(HOUR, schedule="30 0 * * *") == "pending"
    assert "00:30:00 is skipped" in machine.notes[0]
    assert machine.reload(DAY + 7 * HOUR, schedule="0 3 * * *") == "running"


@pytest.mark.parametrize("is_corrected_while_up", [True, False])
@pytest.mark.parametrize("error", [2 * DAY, 3650 * DAY, -3650 * DAY])
def test_catching_up_survives_one_start_with_a_wrong_clock(error, is_corrected_while_up):
    machine = Machine()
    if machine.boot(7 * HOUR + error) == "running":
        machine.end()
    if is_corrected_while_up and machine.tick(7 * HOUR) == "running":
        machine.end()
    for day in range(1, 5):
        assert machine.boot(day * DAY + 7 * HOUR) == "running"
        machine.end()
        assert machine.boot(day * DAY + 8 * HOUR) == "pending"


@pytest.mark.parametrize("wake", [Machine.boot, Machine.tick])
def test_without_catching_up_a_missed_run_is_skipped_and_noted(wake):
    machine = Machine(catch_up=False)
    assert wake(machine, 7 * HOUR) == "pending"
    assert "02:00:00 is skipped" in machine.notes[0]
    assert machine.tick(DAY + 2 * HOUR + 1) == "running"


def test_a_run_that_times_out_fails_whatever_its_status():
    machine = Machine(timeout=60_000)
    assert [machine.tick(2 * HOUR + passed) for passed in (0, 59, 60)] == ["running", "running", "stopping"]
    machine.end(0)
    assert machine.boot(3 * HOUR) == "pending"
    assert machine.failure() == "was ended after its timeout of 1m"
    assert machine.life.schedule.last.succeeded is None


def test_a_run_that_a_user_stops_is_no_failure():
    machine = Machine()
    for _ in range(5):
        assert machine.tick(2 * HOUR, is_stopped=False) == "running"
        assert machine.failure() is None
        machine.tick(2 * HOUR, is_stopped=True)
        machine.end(-15)
        assert machine.boot(2 * HOUR) == "idle"


def test_a_start_needs_a_fresh_grant_and_a_freeze_does_not_extend_the_lease():
    machine = Machine(schedule="", one_of=True)
    assert machine.tick(1, run_until=10, start_until=2, is_stopped=None) == "pending"
    assert machine.tick(3, is_stopped=False) == "pending"
    assert machine.tick(4, start_until=5) == "running"
    assert machine.tick(9) == "running"
    assert machine.tick(35) == "stopping"
    assert machine.life.kill_at(machine.orders) == 40


@pytest.mark.parametrize("is_requested", [False, True])
@pytest.mark.parametrize("error", [HOUR, 3650 * DAY])
def test_an_extra_start_on_a_clock_that_is_behind_makes_no_run_due_again(error, is_requested):
    machine = Machine()
    machine.tick(2 * HOUR)
    if is_requested:
        machine.end()
    machine.boot(2 * HOUR - error)
    assert machine.tick(machine.now, restarts=int(is_requested), schedules_from=machine.now) == "running"
    machine.end()
    assert machine.tick(3 * HOUR) == "pending"
    assert machine.tick(DAY + 2 * HOUR) == "running"


@pytest.mark.parametrize("orders", [{"is_closing": True}, {"is_stopped": True}, {}], ids=["node", "user", "timeout"])
def test_a_stop_of_the_processes_that_a_run_has_left_does_not_change_its_outcome(orders):
    machine = Machine(timeout=10_000)
    machine.tick(2 * HOUR)
    machine.life.on_program_exited()
    assert machine.tick(2 * HOUR + 10, **orders) == "stopping"
    machine.end()
    machine.boot(3 * HOUR)
    assert machine.tick(3 * HOUR, is_stopped=False) == "pending"
    assert machine.failure() is None


def test_a_stop_during_a_restart_leaves_no_run_to_catch_up_on():
    machine = Machine(catch_up=False)
    machine.tick(2 * HOUR)
    machine.tick(2 * HOUR, restarts=1)
    machine.tick(2 * HOUR, is_stopped=True)
    machine.end(-15)
    machine.tick(2 * HOUR)
    assert machine.tick(9 * HOUR, is_stopped=False) == "pending"


def test_a_failing_service_warns_only_of_an_end_of_a_new_kind():
    machine = Machine(schedule="")
    for number, status in enumerate((1, 1, 1, 1, 1, 2), 1):
        machine.end(status)
        machine.tick(60 * number)
    assert [facts["is_expected"] for facts in machine.reports if "how" in facts] == [*3 * [False], True, True, False]


def test_a_process_hangs_once_its_signs_of_life_end_but_not_because_its_machine_stood_still():
    output = Output("views", None)

    def is_hung_after(start, seconds):
        for now in range(start, start + int(seconds)):
            output.on_tick(now)
        return output.is_hung

    assert not is_hung_after(0, 2 * HUNG_S)  # most programs give no signs
    output.feed(SIGN_OF_LIFE + b"\n", 2 * HUNG_S)
    assert not is_hung_after(HOUR, HUNG_S - 1)
    assert is_hung_after(2 * HOUR, 1)
    output.finish(2 * HOUR)
    assert (is_hung_after(3 * HOUR, 2 * HUNG_S), output.last_lines()) == (False, [])


def test_a_hung_process_is_ended_and_started_again():
    machine = Machine(schedule="")
    machine.life.on_hung(100)
    assert (machine.tick(100), machine.life.kill_at(machine.orders) < 200) == ("stopping", True)
    machine.end(-9)
    assert (machine.tick(101), machine.life.restarts) == ("running", 1)
    assert str(machine.life.history.last_exit) == "hung, and was ended"

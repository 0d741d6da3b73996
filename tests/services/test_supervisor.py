"""A supervisor with real services, but without a node."""

import json
import os
import time
import zoneinfo
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest
from support.patience import PATIENCE
from support.processes import gone

from zbroker.node import config
from zbroker.node.services import launch, lifecycle
from zbroker.node.services.last_runs import LastRuns
from zbroker.node.services.schedule import LastRun
from zbroker.node.services.supervisor import Supervisor
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.processes


@pytest.fixture
def supervise(tmp_path):
    def start(**services):
        cluster = {"name": "plant", "nodes": {"hall": "127.0.0.1:5550"}}
        text = json.dumps({"node": "hall", "data": ".", "cluster": cluster, "services": services})
        supervisor = Supervisor(config.loads(text, tmp_path / "node.yaml"), None, lambda *_, **__: None)
        supervisor.set_stopped(())
        supervisor.on_cluster_ready()
        stack.callback(wait_for, supervisor.stop, PATIENCE)
        return stack.enter_context(closing(supervisor))

    with ExitStack() as stack:
        yield start


def copy_of(supervisor, condition):
    return wait_for(lambda: next(filter(condition, supervisor.copies(include_output=True)), None), PATIENCE)


def test_a_text_that_the_locale_cannot_encode_is_a_failure(supervise):
    supervisor = supervise(odd={"command": ["echo", "\ud800"]})
    assert "the locale's encoding" in copy_of(supervisor, lambda copy: copy.state == "failing").output[-1]


def test_a_scheduled_run_that_hangs_is_a_failure_until_it_is_restarted(supervise, monkeypatch, tmp_path):
    monkeypatch.setattr(lifecycle, "OVERDUE_S", 0)
    hangs_once = "test -e hung && exit 0; touch hung; exec sleep 600"
    supervisor = supervise(backup={"command": ["sh", "-c", hangs_once], "schedule": "* * * * * *"})
    wait_for((tmp_path / "hung").exists, PATIENCE)
    pid = copy_of(supervisor, lambda copy: copy.pid).pid
    (failure,) = wait_for(supervisor.failing, PATIENCE)
    assert failure.is_scheduled
    assert "has held up the next run" in failure.last_exit
    supervisor.restart("backup")
    copy_of(supervisor, lambda copy: copy.last_success and copy.state == "scheduled")
    assert gone([pid])


def test_a_schedule_follows_a_new_time_zone(supervise, monkeypatch, tmp_path):
    def set_zone(name):
        (tmp_path / "new").symlink_to(next(Path(root, name) for root in zoneinfo.TZPATH if Path(root, name).exists()))
        (tmp_path / "new").replace(tmp_path / "localtime")

    set_zone("UTC")
    monkeypatch.setenv("TZ", str(tmp_path / "localtime"))
    supervisor = supervise(backup={"command": "true", "schedule": "0 2 * * *"})
    copy_of(supervisor, lambda copy: copy.next_run and copy.next_run // 3_600_000 % 24 == 2)
    set_zone("Asia/Tokyo")
    copy_of(supervisor, lambda copy: copy.next_run // 3_600_000 % 24 == 17)


def test_a_changed_schedule_keeps_the_last_success_and_a_failure(supervise, tmp_path):
    LastRuns(tmp_path, None).save(
        "backup", LastRun("0 2 * * *", began=time.time(), ended=99.0, status=1, succeeded=9.0)
    )
    supervisor = supervise(backup={"command": "true", "schedule": "@yearly"})
    copy = copy_of(supervisor, lambda copy: copy.next_run)
    assert copy.next_run > 1e12
    assert (copy.state, copy.last_success) == ("failing", 9000)


def test_a_fault_in_the_thread_of_a_service_is_a_failure_and_does_not_end_the_thread(supervise, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(launch, "environment", Mock(side_effect=MemoryError))
        supervisor = supervise(sensors={"command": "sleep 600"})
        assert "MemoryError" in copy_of(supervisor, lambda copy: copy.state == "failing").output[-1]
    copy_of(supervisor, lambda copy: copy.pid)


def test_a_schedule_that_is_put_back_into_the_file_makes_nothing_up(supervise, tmp_path):
    LastRuns(tmp_path, None).save("purge", LastRun("0 0 1 1 *", 5.0))
    supervise()
    supervisor = supervise(purge={"command": "sleep 600", "schedule": "@yearly"})
    assert copy_of(supervisor, lambda copy: copy.next_run).next_run > 1e12


def test_a_start_that_hangs_is_a_failure_and_is_given_up_at_a_stop(supervise, monkeypatch, tmp_path):
    monkeypatch.setattr(lifecycle, "START_MAX_S", 0)
    os.mkfifo(tmp_path / "env")
    supervisor = supervise(export={"command": "true", "env_file": "env"})
    with (tmp_path / "env").open("w"):
        copy = copy_of(supervisor, lambda copy: copy.output)
        assert copy.state == "failing"
        assert "does not answer" in copy.output[0]
        supervisor.set_stopped(["export"])
        wait_for(lambda: not supervisor.report().held, PATIENCE)


@pytest.mark.parametrize("script", ["sh meter | cat", "setsid sh meter & wait", "(setsid sh meter; true) | cat"])
def test_remaining_processes_get_sigterm_and_time(supervise, tmp_path, script):
    meter = "trap 'sleep 0.1; touch saved; exit' TERM; echo up >&2; while :; do sleep 0.05; done"
    (tmp_path / "meter").write_text(meter)
    supervisor = supervise(meter={"command": ["sh", "-c", script]})
    copy_of(supervisor, lambda copy: copy.output)
    wait_for(supervisor.stop, PATIENCE)
    assert (tmp_path / "saved").exists()


@pytest.mark.parametrize("end", ["wait", "exit"])
def test_a_remaining_process_that_ignores_sigterm_is_killed(supervise, end):
    script = f"trap '' TERM; sleep 600 & trap - TERM; echo $!; {end}"
    supervisor = supervise(deaf={"command": ["sh", "-c", script], "stop_timeout": "100ms"})
    pid = int(copy_of(supervisor, lambda copy: copy.output).output[0])
    if end == "wait":
        supervisor.restart("deaf")
    copy_of(supervisor, lambda copy: copy.restarts)
    assert gone([pid])


def test_a_service_dies_first_when_memory_runs_out(supervise):
    supervisor = supervise(leak={"command": "cat /proc/self/oom_score_adj"})
    assert copy_of(supervisor, lambda copy: copy.output).output[0] == "1000"


def test_a_run_is_recorded_before_its_process_starts(supervise):
    supervisor = supervise(reboot={"command": "cat services.json", "schedule": "@yearly"})
    supervisor.restart("reboot")
    assert json.loads(copy_of(supervisor, lambda copy: copy.output).output[0])["reboot"]["attempts"] == 1


def stop_when_up(supervisor):
    copy_of(supervisor, lambda copy: copy.output)
    wait_for(supervisor.stop, PATIENCE)


@pytest.mark.parametrize("reader", ["cat", "cat | sort"])
def test_a_pipe_delivers_what_its_first_program_prints_on_sigterm(supervise, tmp_path, reader):
    meter = "trap 'sleep 0.1; echo last; exit' TERM; echo up; while :; do sleep 0.05; done"
    script = f"({meter}) | (read line; echo $line; {reader} > stored)"
    stop_when_up(supervise(meter={"command": ["sh", "-c", script]}))
    assert (tmp_path / "stored").read_text() == "last\n"


@pytest.mark.long
def test_a_reader_that_outlasts_its_input_gets_sigterm(supervise, tmp_path):
    script = "true | (trap 'touch saved; exit' TERM; echo up; while :; do sleep 0.05; done)"
    stop_when_up(supervise(meter={"command": ["sh", "-c", script], "stop_timeout": "8s"}))
    assert (tmp_path / "saved").exists()


@pytest.mark.parametrize("script", ["exec sh meter", "setsid sh meter & wait"])
def test_a_suspended_process_can_handle_sigterm(supervise, tmp_path, script):
    (tmp_path / "meter").write_text("trap 'touch saved; exit' TERM; echo $$; kill -STOP $$")
    supervisor = supervise(meter={"command": ["sh", "-c", script]})
    meter = psutil.Process(int(copy_of(supervisor, lambda copy: copy.output).output[0]))
    wait_for(lambda: meter.status() == psutil.STATUS_STOPPED, PATIENCE)
    wait_for(supervisor.stop, PATIENCE)
    assert (tmp_path / "saved").exists()


@pytest.mark.parametrize(("script", "hint"), [("sleep 600 &", "background"), ("kill -9 $$", "lack of memory")])
def test_the_output_explains_an_end_that_the_program_cannot_report(supervise, script, hint):
    supervisor = supervise(job={"command": ["sh", "-c", script], "schedule": "@yearly"})
    supervisor.restart("job")
    assert hint in copy_of(supervisor, lambda copy: copy.output).output[-1]


def test_runs_are_recorded_on_a_full_disk(tmp_path):
    runs = LastRuns(tmp_path, None)
    runs.save("a", LastRun("0 2 * * *", 5.0))
    size = (tmp_path / "services.json").stat().st_size
    for run in LastRun("0 2 * * *", 6.0, problem="was interrupted 3 times"), LastRun("0 2 * * *", 7.0):
        (tmp_path / "services.partial").symlink_to("/dev/full")
        runs.save("a", run)
        assert LastRuns(tmp_path, None).get("a") == run
        assert (tmp_path / "services.json").stat().st_size == size


def test_a_damaged_file_of_last_runs_is_a_failure_until_a_run_succeeds(supervise, tmp_path):
    (tmp_path / "services.json").write_text("{")
    supervisor = supervise(backup={"command": "true", "schedule": "@yearly"})
    assert "unknown outcome" in wait_for(supervisor.failing, PATIENCE)[0].last_exit
    supervisor.restart("backup")
    copy_of(supervisor, lambda copy: copy.state == "scheduled")


def test_an_outcome_that_could_not_be_written_is_written_later(supervise, tmp_path):
    supervisor = supervise(backup={"command": "mkdir services.partial", "schedule": "@yearly"})
    supervisor.restart("backup")
    wait_for(lambda: not supervisor._surroundings.last_runs.is_written, PATIENCE)
    (tmp_path / "services.partial").rmdir()
    wait_for(supervisor.stop, PATIENCE)
    assert LastRuns(tmp_path, None).get("backup").status == 0


@pytest.mark.parametrize(
    ("own", "shared", "named"),
    [
        ({}, {}, []),
        ({}, {"session_timeout": "7s", "mqtt_routes": {"garage/#": "readings"}}, ["session_timeout", "mqtt_routes"]),
        ({}, {"nodes": {"hall": "127.0.0.2:5550"}}, ["nodes.hall"]),
        ({"mqtt": "127.0.0.1:1884", "limits": {"clients": 5}}, {}, ["limits", "mqtt"]),
    ],
)
def test_a_reload_names_the_changes_that_wait_for_a_restart(tmp_path, own, shared, named):
    cluster = {"name": "plant", "nodes": {"hall": "127.0.0.1:5550"}, "open": True}
    node = {"node": "hall", "data": ".", "cluster": cluster, "mqtt": "127.0.0.1:1883", "kafka": "0.0.0.0:9092"}
    file, reports = tmp_path / "node.yaml", {}
    file.write_text(json.dumps(node))
    with closing(Supervisor(config.load(file), file, lambda event, **facts: reports.update({event: facts}))) as host:
        file.write_text(json.dumps(node | own | {"cluster": cluster | shared}))
        host.request_reload()
        wait_for(lambda: host.on_tick() or reports, PATIENCE)
    assert reports.pop("services_reloaded")
    assert reports == ({"restart_needed": {"settings": named}} if named else {})

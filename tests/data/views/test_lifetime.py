"""How a worker's process ends, hangs and survives, and what the nodes make of that."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import duckdb
import pytest
from released.releases import LAST, Release
from services.plant_files import set_services
from support.command_line import CommandLine
from support.patience import PATIENCE
from support.views import Running, Site, rows_of

from zbroker import Admin, InvalidRequest, Producer
from zbroker.client.admin.operations import ask
from zbroker.data.views import cache, feed, feeds, filed_copy, progress, schedule, view
from zbroker.data.views.definition import newest_note
from zbroker.data.views.worker import Settings
from zbroker.protocol import messages
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import NodeProcess, wait_for

COUNT = "select count(*) as n from T"
SUM = "select sum(n) as n from T"


def hangs(limit_s):
    """Returns code that makes a worker hang once the file `hang` exists, and notice that after some seconds."""
    return f"""
import os, threading
from unittest import mock
from zbroker.data.views import view, watchdog, worker
mock.patch.object(watchdog, "STUCK_S", {limit_s} - worker.Settings().timeout).start()
refresh = view.View.refresh
hang = lambda: (os.makedirs("hanging", exist_ok=True), threading.Event().wait())
view.View.refresh = lambda self: hang() if os.path.exists("hang") else refresh(self)
"""


@pytest.fixture
def site(servers, admin, name):
    with Site(servers, admin, name) as found:
        found.create(retention="forever")
        found.send({"n": 1})
        yield found


@pytest.fixture
def start(site, tmp_path):
    """Starts a worker after some Python code, and returns it once it is up to date, with a reader of its output."""
    started = []

    def start_worker(name, *options, sql=COUNT, code="", before=(), **variables):
        log = tmp_path / f"{len(started)}.log"
        program = f"{code}\nfrom zbroker.cli import main\nmain()"
        words = ["view", "run", name, site.named(sql), "--servers", site.servers, *options]
        with log.open("wb") as out:
            command = [*before, sys.executable, "-c", program, *words]
            process = subprocess.Popen(command, cwd=tmp_path, env=os.environ | variables, stdout=out, stderr=out)
        started.append(process)
        wait_until(lambda: "up to date" in log.read_text() or process.poll() is not None)
        return process, log.read_text

    yield start_worker
    for number, process in enumerate(started):
        process.kill()
        process.wait()
        print((tmp_path / f"{number}.log").read_text())


def wait_until(condition, what="the worker"):
    return wait_for(condition, PATIENCE, what)


def noted(site):
    return newest_note(one.note for one in site.admin.describe_group(site.v).offsets).worker


def findings(admin):
    return {one.subject: one for one in admin.cluster().findings if one.code == "view_failing"}


def not_current(admin):
    return admin._run(ask(messages.Metadata(topics=[], include_findings=True), messages.MetadataReply)).failing_views


@pytest.mark.parametrize(("number", "state"), [(signal.SIGINT, "stopped"), (signal.SIGHUP, "running")])
def test_ctrl_c_is_a_wanted_stop_and_a_closed_terminal_is_not(site, start, number, state):
    process, said = start(site.v)
    assert noted(site) == "running"
    process.send_signal(number)
    assert (process.wait(PATIENCE), noted(site), "warning" in said()) == (0, state, False)


def stop(running):
    """Ends a worker as Ctrl-C does."""
    running.worker.stop()
    running.worker.run()
    running.worker.retire()
    running.worker.close()


@pytest.mark.parametrize("was_stopped", [True, False])
def test_a_worker_that_waits_for_records_counts_as_running_until_it_is_stopped(site, was_stopped):
    first = site.start(SUM)
    first.settle()
    if was_stopped:
        stop(first)
    site.admin.delete_records(site.t, 0, 1)
    waiting = site.start(SUM)
    waiting.settle()
    assert ("waiting for the first records" in waiting.said, noted(site)) == (True, "running")
    stop(waiting)
    assert noted(site) == "stopped"


@pytest.mark.parametrize("sql", [SUM, "select sum(typo) from T"])
def test_a_waiting_worker_leaves_a_running_worker_its_view(site, monkeypatch, sql):
    monkeypatch.setattr(progress, "COMMIT_S", 0)
    monkeypatch.setattr(view, "LOOK_S", 0)
    first = site.start(SUM)
    first.settle()
    site.admin.delete_records(site.t, 0, 1)
    first.until(lambda: site.rows() == [{"n": None}])
    waiting = site.start(sql)
    waiting.settle()
    stop(waiting)
    assert sql == SUM or noted(site) == "running"
    first.until(lambda: noted(site) == "running")
    site.send({"n": 2})
    first.until(lambda: site.rows() == [{"n": 2}])


@pytest.mark.parametrize(("before", "after"), [("none", ""), ("stopped", ""), ("running", "running")])
def test_a_single_run_leaves_only_a_view_that_was_running_to_be_missed(site, before, after):
    if before != "none":
        running = site.start(COUNT)
        running.settle()
        if before == "stopped":
            stop(running)
    for _ in range(2):
        site.refresh(COUNT)
        assert noted(site) == after
    assert site.start_all({site.v: site.definition(COUNT)}, until_end=True).worker.served == []


def test_a_failing_view_can_be_stopped_and_pages_learn_of_it(site, start):
    process, _ = start(site.v, sql="select max(if(n > 1, error('too high'), n)) as n from T")
    site.send({"n": 2})
    wait_until(lambda: site.v in findings(site.admin))
    process.terminate()
    assert (process.wait(PATIENCE), noted(site)) == (0, "stopped")
    wait_until(lambda: site.v not in findings(site.admin) and site.v in not_current(site.admin))


def test_a_worker_whose_thread_does_not_end_exits_without_pythons_shutdown(site, start, tmp_path):
    code = f"{hangs(200)}\nfrom zbroker.cli import view_process\nview_process.STOP_S = 0"
    process, said = start(site.v, code=code + "\nimport atexit\natexit.register(print, 'shutdown')")
    (tmp_path / "hang").touch()
    site.send({"n": 2})
    wait_until((tmp_path / "hanging").exists)
    process.terminate()
    assert (process.wait(PATIENCE), "shutdown" in said()) == (0, False)


def test_a_hung_service_stops_its_signs_of_life_and_its_end_is_no_wanted_stop(site, start, tmp_path):
    code = f"{hangs(20)}\nfrom zbroker.cli import view_process\nview_process.STOP_S = 0\nview_process.TICK_S = 0.3"
    process, said = start(site.v, code=code, ZBROKER_SERVICE_REPORTS="1")
    wait_until(lambda: "zbroker-alive" in said())
    (tmp_path / "hang").touch()
    site.send({"n": 2})
    wait_until(lambda: "the worker hangs" in said())
    assert "no progress for 20 s" in said()
    process.terminate()
    process.wait(PATIENCE)
    assert ("zbroker-alive" in said().rpartition("the worker hangs")[2], noted(site)) == (False, "running")


@pytest.mark.parametrize(("timeout", "limit_s"), [(Settings().timeout, 150), (600, 740)])
def test_a_request_that_waits_for_its_whole_timeout_is_no_hang(site, timeout, limit_s):
    running = Running({site.v: site.definition(COUNT)}, Settings(site.servers, timeout=timeout))
    site.callback(running.worker.close)
    watchdog = running.worker.watchdog
    for _ in range(limit_s):
        watchdog.on_second()
    assert not watchdog.is_stuck
    watchdog.on_second()
    assert watchdog.is_stuck


def test_a_first_copy_may_outlast_the_limit(site, state, monkeypatch):
    """Each piece of the copy takes a second of the watchdog's time, and all of them are read in one turn."""
    monkeypatch.setattr(feed, "SLICE_S", PATIENCE)
    for _ in range(8):
        site.send({"n": 1})
    state.set_records(1)
    running = site.start(COUNT)
    monkeypatch.setattr(running.worker.watchdog, "limit_s", 2)
    stuck = []
    copy_piece = filed_copy.FiledCopy.convert

    def copy_slowly(*arguments):
        running.worker.watchdog.on_second()
        stuck.append(running.worker.watchdog.is_stuck)
        copy_piece(*arguments)

    monkeypatch.setattr(filed_copy.FiledCopy, "convert", copy_slowly)
    running.worker.step()
    assert (len(stuck) > 2, any(stuck), site.rows()) == (True, False, [{"n": 9}])


def test_sql_that_is_stopped_for_its_time_is_an_error_and_no_ctrl_c(site, monkeypatch):
    monkeypatch.setattr(cache, "RUN_MAX_S", 0.5)
    sql = site.named("select sum(hash(range)) from T, range(1000000000000)")
    assert "stopped after" in CommandLine()(f"view run {site.v} --servers {site.servers}", sql, status=1)


@pytest.mark.parametrize(
    "call", ["enable_logging()", "enable_logging(storage = 'file', storage_path = 'log')", "enable_profiling()"]
)
def test_sql_cannot_switch_on_duckdbs_log(site, call):
    with pytest.raises(InvalidRequest, match="enable_"):
        site.refresh(f"select count(*) as n from T, {call}")
    site.refresh(COUNT)
    assert site.rows() == [{"n": 1}]


def test_the_views_go_on_when_a_full_disk_has_room_again(site, start, state_folder):
    state_folder.mkdir()
    mount = f'mount -t tmpfs -o size=64m none {state_folder} && exec "$@"'
    own_disk = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, "sh"]
    if sys.platform != "linux" or subprocess.run([*own_disk, "true"], capture_output=True).returncode:
        pytest.skip("it mounts a small file system in a namespace of its own")
    code = "from zbroker.data.views import feeds, worker\nfeeds.CHECKPOINT_S = worker.WAIT_MAX_S = 0.2"
    code += "\nfrom zbroker.data.columns import folder\nfolder.MEMORY_BYTES_MAX = 1 << 20"
    process, said = start(site.v, code=code, before=own_disk)
    filler = Path(f"/proc/{process.pid}/root{state_folder}/filler")
    with contextlib.suppress(OSError):
        filler.write_bytes(bytes(64 << 20))
    count = 2 * cache.CHECKPOINT_BYTES // 3 // 1000
    site.send(*({"text": os.urandom(1000).hex()} for _ in range(count)))
    sentence = wait_until(lambda: findings(site.admin).get(site.v), "the finding").sentence
    assert f"cannot be written to {state_folder / 'columns'} (less than a tenth" in sentence
    site.send({"n": 2})
    filler.unlink()
    wait_until(lambda: site.rows() == [{"n": count + 2}] and site.v not in findings(site.admin))
    assert (process.poll(), said().count("less than a tenth"), "should not happen" in said()) == (None, 1, False)


@pytest.mark.parametrize(
    ("error", "ending"),
    [
        (duckdb.OutOfMemoryException("Out of Memory Error: could not allocate block"), "more with --memory"),
        (duckdb.FatalException("Failed to create checkpoint: failed to pin block"), "more with --memory"),
        (duckdb.IOException("IO Error: Disk quota exceeded"), "another folder in ZBROKER_STATE_DIR"),
        (duckdb.InternalException("INTERNAL Error: odd"), "in DuckDB: INTERNAL Error: odd"),
    ],
)
def test_failing_upkeep_is_one_alarm_with_its_own_advice_and_growing_pauses(site, monkeypatch, error, ending):
    monkeypatch.setattr(schedule, "RETRY_MIN_S", 0.1)
    monkeypatch.setattr(schedule, "RETRY_FACTOR", 0)
    running = site.start(COUNT)
    running.settle()
    failed_at = []

    def fail(_cache):
        failed_at.append(time.monotonic())
        raise error

    def has_failed_thrice():
        assert running.worker.troubles[site.v].cause.endswith(ending)
        return len(failed_at) == 3

    with monkeypatch.context() as patch:
        patch.setattr(cache.Cache, "checkpoint", fail)
        with monkeypatch.context() as once:
            once.setattr(feeds, "CHECKPOINT_S", 0)
            running.trouble(site.v)
        running.until(has_failed_thrice)
    assert failed_at[2] - failed_at[1] >= 0.2
    site.send({"n": 2})
    running.until(lambda: not running.worker.troubles)
    assert site.rows() == [{"n": 2}]


def test_a_disk_without_room_for_a_new_folder_does_not_end_the_worker(site, monkeypatch):
    def fail(*_args, **_options):
        raise OSError(errno.ENOSPC, "No space left on device")

    running = site.start(COUNT)
    running.settle()
    running.worker._on_cache_failure(running.worker._cache.failure(duckdb.IOException("full")))
    with monkeypatch.context() as patch:
        patch.setattr(cache.tempfile, "mkdtemp", fail)
        running.until(lambda: "(No space left on device)" in running.worker.troubles[site.v].cause)
    assert running.worker.errors[site.v].needed == cache.CHECKPOINT_BYTES
    running.until(lambda: not running.worker.troubles)


def test_a_views_commits_are_not_logged_as_changes_but_a_reset_is(tmp_path):
    cluster_key(tmp_path / "cluster.key").write()
    node = NodeProcess(tmp_path, key=tmp_path / "cluster.key", topics={"fsync": "never"})
    with contextlib.closing(node), Admin(node.servers, PATIENCE, key=node.key) as admin:
        node.start(PATIENCE)
        admin.create_topic("t", retention="forever")
        CommandLine()(f"view run v 'select count(*) from t' --until-end --servers {node.servers} --key {node.key}")
        admin.delete_group("v")
        admin.reset_group("v", "earliest", ["t"])
        admin.delete_topic("t")
        wait_until(lambda: "delete_topic" in node.said())
        assert node.said().count("commit_offsets") == 1


@pytest.mark.long
@pytest.mark.timeout(300)
def test_only_dead_and_hung_workers_are_missed(site, start, tmp_path, tmp_path_factory):
    release = Release(LAST, tmp_path_factory.mktemp("release"))

    def run(name, *options, **more):
        return start(f"{site.v}-{name}", *options, **more)[0]

    run("idle")
    run("pausing", "--every", "1h")
    run("scheduled", "--until-end").wait(PATIENCE)
    run("stopped").send_signal(signal.SIGINT)
    replaced = run("older", "--every", "1s")
    run("older", **release.variables)  # it has to understand the newer note
    run("killed").kill()
    run("hung", code=hangs(8))
    (tmp_path / "hang").touch()
    site.send({"n": 2})

    def own(names):
        return {name.removeprefix(f"{site.v}-") for name in names if name.startswith(site.v)}

    wait_until(lambda: "hung" in own(findings(site.admin)), "the finding")
    assert own(findings(site.admin)) == {"killed", "hung"}
    assert own(not_current(site.admin)) == {"killed", "hung", "stopped"}
    assert (replaced.poll(), site.rows(f"{site.v}-older")) == (1, [{"n": 2}])


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_node_restarts_a_hung_worker(tmp_path):
    node = NodeProcess(tmp_path, topics={"fsync": "never"})
    with contextlib.closing(node), Admin(node.servers, PATIENCE) as admin, Producer(node.servers) as producer:
        node.start(PATIENCE)
        admin.create_topic("t", retention="forever")
        admin.create_topic("v", cleanup="compact")
        set_services(node, {"views": {"zbroker": "view run v 'select count(*) as n from t' --wait-for-cluster"}})
        node.send_signal(signal.SIGHUP)
        wait_until(lambda: rows_of(node.servers, "v"))
        wait_until(lambda: admin.describe_service("views")[0].age > 8, "a sign of life")
        os.kill(admin.describe_service("views")[0].pid, signal.SIGSTOP)
        producer.send("t", b"{}").result(PATIENCE)
        assert wait_until(lambda: findings(admin), "the finding")["v"].lacks_worker
        wait_until(lambda: admin.describe_service("views")[0].restarts, "the restart")
        wait_until(lambda: rows_of(node.servers, "v") == [{"n": 1}] and not not_current(admin))
        assert admin.describe_service("views")[0].last_exit == "hung, and was ended"
        assert "zbroker-alive" not in node.said()

"""An app's lag as that of its consumer group."""

import signal
from contextlib import closing
from functools import partial

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from zbroker import InvalidRequest, Producer
from zbroker.cli.root import cli
from zbroker.client.consumer.offset_committer import OffsetCommitter
from zbroker.client.records import APP_NOTE
from zbroker.protocol.features import FOLLOW_LEVEL
from zbroker.protocol.messages import CommitOffsets, FetchOffsets, GroupOffset, Status
from zbroker.shared.lag import BY_HAND_NOTE
from zbroker.streams import App, count, tumbling
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.worker import lag_reporter
from zbroker.streams.worker.host import ClusterHost
from zbroker.streams.worker.membership import Membership
from zbroker.testing.nodes import wait_for

TWO_READERS = """
import os, time
from zbroker.streams import App
app = App("app", session_timeout="60s")
def slow(value):
    while value >= 3 and not os.path.exists("go"):
        time.sleep(0.05)
    return value
app.stream("in").to("out", name="quick")
app.stream("in").map(slow).to("out", name="slow")
"""


def keyed_app():
    app = App("app")
    app.stream("in").key(lambda value: value % 2).aggregate(n=count()).to("out")
    return app


def offsets(deployment):
    return {one.topic: one.offset for one in deployment.admin.describe_group("app").offsets if one.offset is not None}


def notes(deployment):
    return {one.note for one in deployment.admin.describe_group("app").offsets if one.offset is not None}


def max_lag(deployment, limit):
    return CliRunner().invoke(cli, ["group", "describe", "app", "--max-lag", limit, "--servers", deployment.servers])


def test_an_app_that_has_ended_falls_behind_like_a_group(deployment):
    deployment.create("in", "out", partitions=2)
    deployment.send(range(10), keys=5)
    keyed_app().run(until_end=True)
    assert max_lag(deployment, "0").exit_code == 0
    assert notes(deployment) == {APP_NOTE}
    deployment.send(range(7), keys=5)
    assert "is 7 records behind" in max_lag(deployment, "6").stderr
    with pytest.raises(InvalidRequest, match="zbroker app reset app"):
        deployment.admin.reset_group("app", "latest")
    deployment.admin.reset_app("app")
    assert offsets(deployment) == {}
    assert "has an unknown lag" in max_lag(deployment, "1000").stderr


def test_an_idle_app_commits_no_offsets(deployment, monkeypatch):
    reports, commits = [], []
    commit = lag_reporter.LagReporter._commit

    async def counted(self, changed):
        await commit(self, changed)
        reports.append(changed)
        commits.extend(reached.offset for reached in changed.values())

    monkeypatch.setattr(lag_reporter, "REPORT_INTERVAL", 0.01)
    monkeypatch.setattr(lag_reporter, "WRITE_INTERVAL", 0.01)
    monkeypatch.setattr(lag_reporter, "COMPARE_INTERVAL", 0.03)
    monkeypatch.setattr(lag_reporter.LagReporter, "_commit", counted)
    deployment.create("in", "out")
    deployment.send(range(3))
    app = App("app")
    app.stream("in").to("out")
    with app.started():
        wait_for(lambda: 3 in commits, 60)
        written, seen = deployment.size("__groups"), len(reports)
        wait_for(lambda: len(reports) > seen + 20, 60)
        assert deployment.size("__groups") == written
        assert notes(deployment) == {BY_HAND_NOTE}
    assert notes(deployment) == {APP_NOTE}

    monkeypatch.setenv("ZBROKER_SERVICE", "app")
    deployment.send([3])
    with app.started():
        wait_for(lambda: 4 in commits, 60)
        assert notes(deployment) == {APP_NOTE}


def test_an_idle_app_commits_again_only_when_the_upgrade_is_finished(deployment, monkeypatch):
    level, commits, comparisons = FOLLOW_LEVEL - 1, [], []
    request = Scheduler.request

    async def as_at_that_level(self, message):
        if isinstance(message, CommitOffsets):
            commits.extend(one.offset for one in message.offsets)
            if level < FOLLOW_LEVEL:
                message = replace(message, offsets=[replace(one, followed=None) for one in message.offsets])
        reply = await request(self, message)
        if isinstance(message, FetchOffsets):
            comparisons.append(reply)
        return replace(reply, cluster_feature_level=level) if isinstance(message, Status) else reply

    monkeypatch.setattr(Scheduler, "request", as_at_that_level)
    for interval in "REPORT_INTERVAL", "WRITE_INTERVAL", "COMPARE_INTERVAL":
        monkeypatch.setattr(lag_reporter, interval, 0.01)
    deployment.create("in", "out")
    deployment.send(range(3))
    app = App("app")
    app.stream("in").to("out")
    with app.started():
        wait_for(lambda: 3 in commits, 60)
        written, seen = len(commits), len(comparisons)
        wait_for(lambda: len(comparisons) > seen + 5, 60)
        assert len(commits) == written
        level = FOLLOW_LEVEL
        wait_for(lambda: comparisons[-1].offsets[0].followed, 60)


def test_a_report_survives_a_task_that_ends_meanwhile(deployment, monkeypatch):
    compare = lag_reporter.LagReporter._compare

    async def lose_the_tasks(self):
        await compare(self)
        self._tasks = {}

    monkeypatch.setattr(lag_reporter.LagReporter, "_compare", lose_the_tasks)
    monkeypatch.setattr(lag_reporter, "COMPARE_INTERVAL", 0.0)
    deployment.create("in", "out")
    deployment.send(range(3))
    app = App("app")
    app.stream("in").to("out")
    with app.started():
        deployment.wait_for_workers(1)
        wait_for(lambda: offsets(deployment) == {"in": 3}, 60)


def test_the_slowest_reader_of_a_partition_counts_on_whichever_worker_it_runs(deployment):
    deployment.create("in", "out")
    deployment.write_program(TWO_READERS)
    workers = [deployment.start(), deployment.start()]
    owners = deployment.wait_for_workers(2)
    deployment.send(range(3))
    wait_for(lambda: offsets(deployment) == {"in": 3}, 60)
    deployment.send(range(3, 8))
    deployment.wait_for_results(11)
    tasks = deployment.admin.describe_app("app").tasks
    quick = next(pid for task, pid in zip(tasks, owners, strict=True) if task.stage.startswith("quick"))
    (worker,) = [worker for worker in workers if worker.pid == quick]
    worker.send_signal(signal.SIGTERM)  # it reports once more before it ends
    assert worker.wait(60) == 0
    assert offsets(deployment) == {"in": 3}
    assert notes(deployment) == {BY_HAND_NOTE}
    with pytest.raises(InvalidRequest, match="zbroker app reset app"):
        deployment.admin.reset_group("app", "latest")
    (deployment.folder / "go").touch()
    wait_for(lambda: offsets(deployment) == {"in": 8}, 60)
    workers.remove(worker)
    workers[0].send_signal(signal.SIGINT)
    assert workers[0].wait(60) == 0
    assert notes(deployment) == {APP_NOTE}


def test_a_worker_that_pauses_its_commit_logs_late_commits_no_offset_in_them(deployment, monkeypatch):
    on_assigned, submit = Membership._on_assigned, OffsetCommitter.submit
    committed = []

    def pause_late(self, tasks):
        wait_for(lambda: all(self._consumer.position(*task) is not None for task in tasks), 60)
        on_assigned(self, tasks)

    def note(self, commit):
        committed.extend(commit.positions)
        submit(self, commit)

    monkeypatch.setattr(Membership, "_on_assigned", pause_late)
    monkeypatch.setattr(OffsetCommitter, "submit", note)
    deployment.create("in", "out")
    deployment.send(range(3))
    app = App("app")
    app.stream("in").to("out")
    app.run(until_end=True)
    assert (committed, offsets(deployment)) == ([], {"in": 3})


def test_a_topic_that_the_program_no_longer_reads_has_no_lag(deployment):
    deployment.create("in", "old", "out")
    for topic in ("old", "in"):
        app = App("app")
        app.stream(topic).to("out", name=topic)
        app.run(until_end=True)
        assert offsets(deployment) == {topic: 0}


@pytest.mark.parametrize("note", [APP_NOTE, BY_HAND_NOTE], ids=["service", "by hand"])
@pytest.mark.long_cases("by hand")
def test_an_app_starts_although_only_its_group_was_restored(deployment, note):
    deployment.create("in", "out")
    (topic,) = [topic for topic in deployment.admin.metadata().topics if topic.name == "in"]
    deployment.admin.commit("app", [GroupOffset(topic_id=topic.topic_id, offset=0, metadata=note)])
    deployment.send(range(2))
    keyed_app().run(until_end=True)
    assert offsets(deployment)["in"] == 2


@pytest.mark.parametrize(("late", "is_reported"), [(None, True), ("late", False)])
def test_an_app_reports_the_late_records_that_no_topic_keeps(deployment, monkeypatch, late, is_reported):
    sent = []
    request = lag_reporter.Scheduler.request

    def recorded(self, message, *arguments, **options):
        sent.append(message)
        return request(self, message, *arguments, **options)

    monkeypatch.setattr(lag_reporter.Scheduler, "request", recorded)
    deployment.create("in", "out", "late")
    with Producer(deployment.servers) as producer:
        for timestamp in (1_700_000_600_000, 1_700_000_000_000):
            producer.send("in", b"1", b"oven", timestamp=timestamp)
    app = App("app", late=late)
    app.stream("in").window(tumbling("1m"), allowed_lateness="0").aggregate(n=count()).to("out")
    app.run(until_end=True)
    assert any(getattr(message, "dropped_late", False) for message in sent) == is_reported


def test_the_first_dropped_record_is_a_finding_that_names_its_key_and_the_setting(deployment):
    def findings():
        return [one for one in deployment.admin.cluster().findings if one.subject == "first-drop"]

    deployment.create("in", "out")
    app = App("first-drop", history=0)
    app.stream("in").window(tumbling("1m")).aggregate(n=count()).to("out")
    for minutes in (0, 5, 10), (0,):
        with Producer(deployment.servers) as producer:
            for minute in minutes:
                producer.send("in", b"1", b"oven", timestamp=1_700_000_000_000 + minute * 60_000)
        app.run(until_end=True)
    wait_for(findings, 60)
    (finding,) = findings()
    assert (finding.code, finding.unhealthy) == ("app_drops_late", False)
    assert "offset 3, key 'oven', whose time 2023-11-14 22:13:20 UTC is 10m behind" in finding.sentence
    assert "raise App(history=" in finding.sentence


def test_another_workers_task_is_found_in_a_commit_log_with_a_new_id(deployment):
    async def position_of_task(reporter, scheduler):
        reporter._scheduler.close()
        reporter._scheduler = scheduler
        await reporter._compare()
        (place,) = reporter._reported
        (task,) = reporter._readers(place)
        return (await reporter._lower_to_task(task, place, lag_reporter.Reached(100), scheduler.host.clock())).offset

    deployment.create("in", "out")
    app = App("app")
    app.stream("in").to("out")
    host = ClusterHost(deployment.admin)
    with closing(lag_reporter.LagReporter(app.pipelines(), host, None)) as reporter:
        for end in (2, 4):
            deployment.send(range(2))
            app.run(until_end=True)
            assert host.call(partial(position_of_task, reporter)) == end
            deployment.admin.reset_app("app")  # like a restore, this gives the commit log another id

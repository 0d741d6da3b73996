"""`zbroker queue`, and the calls of `Admin` behind it, on a real node."""

from __future__ import annotations

import asyncio
import json
import logging
import secrets

import msgspec
import pytest
from click.testing import CliRunner
from support.bare_worker import BareWorker, send
from support.patience import PATIENCE

from zbroker import Admin, AsyncAdmin, InvalidRequest, InvalidSetting, UnknownPartition, UnknownQueue
from zbroker.cli.root import cli
from zbroker.client.admin import queue_operations
from zbroker.protocol import messages
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow

ERROR = "bad\x1b[2J\nphoto"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}) as node:
        yield node.servers


@pytest.fixture
def admin(servers):
    with Admin(servers, PATIENCE) as client:
        yield client


@pytest.fixture
def run(servers, monkeypatch):
    monkeypatch.setattr(logging.getLogger("zbroker"), "handlers", [])  # a command puts its own there

    def invoke(*arguments, status=0):
        done = CliRunner().invoke(cli, ["queue", *arguments, "--servers", servers, "--timeout", str(PATIENCE)])
        assert done.exit_code == status, done.output
        return done

    return invoke


@pytest.fixture
def name(admin, servers):
    """A queue and its topic: two dead jobs, a delayed one, a leased one and a waiting one."""
    name = admin.create_topic(f"t{secrets.token_hex(4)}").name
    admin.declare_queue(name, name, lease="1h")
    send(servers, name, b"\xff" * 50, None, b"later", b"leased", b"new", key=b"\x1b]0;ann", headers=[("h", b"1")])
    with BareWorker(servers, name) as worker:
        jobs = worker.take(4)
        worker.settle(reject=jobs[:2], retry=jobs[2:3], error=ERROR, delay=3_600_000)
    return name


def test_a_queue_is_declared_changed_listed_and_deleted(run, admin):
    for topic in ("photos", "scans"):
        admin.create_topic(topic)
    run("declare", "resize", "photos", "--set", "attempts=3", "--set", "keep-dead=1d")
    found = json.loads(run("declare", "resize", "scans", "--set", "lease=60s", "--json").stdout)
    assert found["topics"] == ["photos", "scans"]
    assert found["settings"].items() >= {"attempts": 3, "keep_dead": "1d", "lease": "1m"}.items()
    assert found in json.loads(run("list", "--json").stdout)
    assert "resize" in run("list").stdout.split()
    assert "did you mean 'attempts'" in run("declare", "resize", "--set", "atempts=3", status=2).stderr
    assert "zbroker topic create" in run("declare", "resize", "nothing", status=1).stderr
    run("delete", "resize", "--yes")
    assert "zbroker queue list" in run("describe", "resize", status=1).stderr


def test_describe_counts_and_fails_beyond_a_limit(run, name):
    found = json.loads(run("describe", name, "--json", "--max-waiting", "1", "--max-dead", "2").stdout)
    assert [found[one] for one in ("workers", "waiting", "delayed", "leased", "dead", "lost")] == [1, 1, 1, 1, 2, 0]
    done = run("describe", name, "--max-waiting", "0", "--max-dead", "1", status=1)
    assert "1 waiting job, more than 0, with 1 worker; and 2 dead jobs, more than 1" in done.stderr
    assert ["dead", "2"] in [line.split() for line in done.stdout.splitlines()]


def test_a_count_that_is_incomplete_passes_no_limit(run, admin, name, monkeypatch):
    found = msgspec.structs.replace(admin.describe_queue(name), incomplete=True)
    monkeypatch.setattr(Admin, "describe_queue", lambda *_: found)
    assert "at least 1" in run("describe", name, "--max-dead", "2").stdout
    assert "cannot be counted" in run("describe", name, "--max-waiting", "9", status=1).stderr


def test_jobs_are_listed_with_their_records_as_text(run, name):
    first, second = map(json.loads, run("jobs", name, "--json").stdout.splitlines())
    assert (first["error"], first["key"], first["headers"]) == (ERROR, "\x1b]0;ann", [["h", "1"]])
    assert ([*first["value"]], second["value"], second["offset"]) == (["base64"], None, 1)
    done = run("jobs", name, "--limit", "1")
    assert done.stdout.splitlines()[1].split() == [
        f"{name}/0/0", "1", r"\x1b]0;ann", r"\xff" * 40 + "…", r"bad\x1b[2J\nphoto",
    ]  # fmt: skip
    assert "there are more than 1 dead job" in done.stderr
    assert json.loads(run("jobs", name, "--state", "delayed", "--json").stdout)["value"] == "later"
    assert json.loads(run("jobs", name, "--state", "leased", "--json").stdout)["worker"]


def test_retention_frees_the_disk_behind_a_dead_job_which_is_still_listed_and_redriven(tmp_path):
    def stored_bytes():
        return sum(path.stat().st_size for path in tmp_path.rglob("topics/*/*/*.log"))

    with running_node(tmp_path, topics={"fsync": "never"}) as node, Admin(node.servers, PATIENCE) as admin:
        admin.create_topic("t")
        admin.declare_queue("q", "t")
        send(node.servers, "t", b"dead", *[secrets.token_bytes(40_000) for _ in range(50)], key=b"ann")
        with BareWorker(node.servers, "q") as worker:
            worker.settle(reject=worker.take(1))
            assert len(worker.drain(admin)) == 50
            assert stored_bytes() > 2_000_000
            admin.alter_topic("t", retention="1s")
            wait_for(lambda: admin.describe_topic("t").partitions[0].start_offset == 51, PATIENCE, "the retention")
            wait_for(lambda: stored_bytes() < 100_000, PATIENCE, "the freed bytes")
            done = CliRunner().invoke(cli, ["queue", "jobs", "q", "--json", "--servers", node.servers])
            listed = json.loads(done.stdout)
            assert (listed["key"], listed["value"], "record" in listed, done.stderr) == ("ann", "dead", False, "")
            assert (admin.redrive("q"), [job.value for job in worker.drain(admin)]) == (1, [b"dead"])


def test_an_erasure_counts_the_jobs_whose_records_only_queues_have(tmp_path, monkeypatch):
    def erase(key):
        return CliRunner().invoke(cli, ["topic", "erase", "t", "--record-key", key, "--servers", node.servers])

    with running_node(tmp_path, topics={"fsync": "never"}) as node, Admin(node.servers, PATIENCE) as admin:
        admin.create_topic("t")
        for key in b"ann", b"bob", b"ann":
            send(node.servers, "t", b"dead", key=key)
        for queue in "qr":
            admin.declare_queue(queue, "t")
            with BareWorker(node.servers, queue) as worker:
                worker.settle(reject=worker.take(3))
        admin.alter_topic("t", retention="1s")
        wait_for(lambda: admin.describe_topic("t").partitions[0].start_offset == 3, PATIENCE, "the retention")
        done = erase("ann")
        assert (done.exit_code, [job.offset for queue in "qr" for job in admin.jobs(queue, "dead")]) == (0, [1, 1])
        lost = "".join(f"zbroker: warning: the queue {queue} loses 2 dead jobs\n" for queue in "qr")
        assert done.stderr.startswith(f"{lost}zbroker: erased 2 records of t")

        declared = queue_operations.declared
        admin.delete_queue("q")

        async def with_a_deleted_queue():
            return [messages.Queue(name="q", topics=["t"]), *await declared()]

        monkeypatch.setattr(queue_operations, "declared", with_a_deleted_queue)
        done = erase("bob")
        assert "cannot count the jobs of queue q" in done.stderr
        assert "erased 1 record of t" in done.stderr


def test_a_purge_leaves_leased_and_dead_jobs_and_loses_none(run, admin, servers, name):
    assert "2 jobs dropped" in run("purge", name, "--yes").stderr
    send(servers, name, b"after")
    found = admin.describe_queue(name)
    assert (found.waiting, found.delayed, found.leased, found.dead, found.lost) == (1, 0, 1, 2, 0)
    assert "zbroker queue list" in run("purge", "nothing", "--yes", status=1).stderr

    async def purge():
        async with AsyncAdmin(servers, PATIENCE) as client:
            return await client.purge_queue(name)

    assert asyncio.run(purge()) == 1


def test_redrive_and_discard_take_only_what_is_named(run, admin, name):
    for wrong in ([], [f"{name}/0/0", "--all"], [f"{name}/0"]):
        run("redrive", name, *wrong, status=2)
    assert (admin.redrive(name, []), admin.discard(name, iter(()))) == (0, 0)
    assert "1 of 2 jobs redriven" in run("redrive", name, f"{name}/0/0", f"{name}/0/3", status=1).stderr
    assert "1 job discarded" in run("discard", name, f"{name}/0/2", f"{name}/0/2").stderr
    assert f"`zbroker queue jobs {name} --state leased" in run("discard", name, f"{name}/0/2", status=1).stderr
    assert "1 job discarded" in run("discard", name, "--all", "--yes").stderr
    found = admin.describe_queue(name)
    assert (found.waiting, found.delayed, found.leased, found.dead) == (2, 0, 1, 0)


def test_a_job_in_a_missing_partition_is_refused_without_a_request_that_would_be_retried():
    operation = queue_operations.alter_jobs("q", "discard", [("t", 0, 0), ("t", 7, 0)])
    operation.send(None)
    topic = messages.Topic(name="t", partitions=[messages.Partition(partition=0)])
    with pytest.raises(UnknownPartition, match="has partition 0 only, and no partition 7"):
        operation.send([messages.MetadataReply(topics=[topic])])


def test_wrong_arguments_are_named(admin, name):
    for call, sentence in (
        (lambda: admin.redrive(name, (name, 0, 1)), "a list of"),
        (lambda: admin.discard(name, [(name, 0, -1)]), "a list of"),
        (lambda: admin.jobs(name, "all"), "state is"),
        (lambda: admin.jobs(name, limit=0), "limit is"),
        (lambda: admin.declare_queue(name, [name]), "a separate argument"),
        (lambda: admin.describe_queue(""), "queue name"),
    ):
        with pytest.raises(InvalidRequest, match=sentence):
            call()
    with pytest.raises(InvalidSetting, match="order"):
        admin.declare_queue(name, order="key")


def test_the_calls_are_awaited_too(servers, name):
    async def calls():
        async with AsyncAdmin(servers, PATIENCE) as admin:
            found = await admin.declare_queue(name, hold_retention=False)
            assert (found.settings["hold_retention"], found.dead) == ("no", 2)
            assert found in await admin.queues()
            assert [job.offset for job in await admin.jobs(name)] == [0, 1]
            assert (await admin.discard(name, [(name, 0, 0)]), await admin.redrive(name)) == (1, 1)
            await admin.delete_queue(name)
            with pytest.raises(UnknownQueue):
                await admin.describe_queue(name)

    asyncio.run(calls())


def test_a_topic_is_taken_out_and_begins_anew_if_it_is_added_again(run, admin, servers):
    name, other = secrets.token_hex(4), secrets.token_hex(4)
    admin.create_topics([name, other])
    admin.declare_queue(name, name, other)
    send(servers, other, b"one", b"two")
    run("discard", name, f"{other}/0/0", "--yes")
    assert admin.describe_queue(name).waiting == 1
    assert f"which now has {name}" in run("remove-topic", name, other, "--yes").output
    assert admin.describe_queue(name).waiting == 0
    refused = run("remove-topic", name, other, "--yes", status=1).output
    assert refused.endswith(f"has no topic '{other}'; choose from {name}\n")
    assert admin.declare_queue(name, other).waiting == 2
    admin.remove_from_queue(name, other)
    assert admin.declare_queue(name, other, start="latest").waiting == 0

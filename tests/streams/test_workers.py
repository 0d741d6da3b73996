"""Real workers on real nodes. The first eight tests are reported failures, as in `task/test_reported_failures.py`.

`pytest -m soak tests/streams` runs them at full size.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import time
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from streams import nexmark_model
from streams.apps import EXAMPLES, counter, window_counter
from streams.deployment import COUNTER, Deployment, numbered
from support.patience import PATIENCE
from support.processes import gone

from zbroker import Consumer, InvalidApp, Producer, UnknownTopic
from zbroker.streams import App, total, tumbling
from zbroker.streams.task.partition import RemotePartition
from zbroker.streams.worker.metrics import METRICS
from zbroker.testing.nodes import ClusterProcesses, free_ports, wait_for

pytestmark = pytest.mark.slow


def soak(*arguments: Any) -> Any:
    return pytest.param(*arguments, marks=[pytest.mark.soak, pytest.mark.timeout(1500)])


@pytest.mark.parametrize("keys", [4000, soak(1_000_000)])
@pytest.mark.long
def test_workers_join_while_others_restore(deployment: Deployment, keys: int) -> None:
    """quix-streams #1146"""
    deployment.create("in", "out", partitions=4)
    deployment.send(range(keys), keys)
    counter(state_dir=deployment.folder / "elsewhere").run(until_end=True)
    deployment.write_program(COUNTER)
    deployment.send(range(keys, 2 * keys), keys)
    workers = []
    for count in range(1, 5):
        workers.append(deployment.start())
        deployment.wait_for_workers(count)
    deployment.wait_for_results(2 * keys)
    assert deployment.values() == numbered(2 * keys, keys)
    assert [worker.poll() for worker in workers] == [None] * 4


@pytest.mark.parametrize("handovers", [2, soak(1000)])
def test_a_task_is_handed_over_between_processes_with_one_state_folder(deployment: Deployment, handovers: int) -> None:
    """faust #91, #92"""
    deployment.create("in", "out")
    deployment.write_program(COUNTER)
    owner = deployment.start()
    for number in range(handovers):
        deployment.send([number])
        deployment.wait_for_results(number + 1)
        successor = deployment.start()
        wait_for(lambda: len(deployment.admin.describe_group("app").members) == 2, PATIENCE)
        owner.terminate()
        assert owner.wait(PATIENCE) == 0
        owner = successor
    assert deployment.values() == numbered(handovers)


@pytest.mark.parametrize("updates", [50_000, soak(1_000_000)])
def test_no_update_of_a_hot_key_is_lost_in_a_kill(deployment: Deployment, updates: int) -> None:
    """faust #333"""
    deployment.create("in", "out")
    deployment.write_program(COUNTER)
    deployment.send(range(updates))
    worker = deployment.start()
    deployment.wait_for_results(updates // 10)
    worker.kill()
    (app := counter()).run(until_end=True)
    assert dict(app.state("number")) == {"0": updates}
    assert deployment.values() == numbered(updates)


def test_scaling_up_and_down_under_load_repeats_nothing(deployment: Deployment) -> None:
    """faust #502"""
    deployment.create("in", "out", partitions=4)
    deployment.write_program(COUNTER)
    done: list[bool] = []

    def load() -> int:
        for first in itertools.count(0, 10):
            deployment.send(range(first, first + 10), 10)
            if done:
                break
        return first + 10

    with counter().started(), ThreadPoolExecutor() as pool:
        sending = pool.submit(load)
        try:
            second = deployment.start()
            deployment.wait_for_workers(2)
            deployment.wait_for_results(deployment.size("in") + 50)
            second.send_signal(signal.SIGINT)
            assert second.wait(PATIENCE) == 0
        finally:
            done.append(True)
        deployment.wait_for_results(sending.result())
    assert deployment.values() == numbered(sending.result(), 10)


@pytest.mark.smoke
def test_two_apps_on_the_same_topics_do_not_fence_each_other(deployment: Deployment) -> None:
    """robinhood/faust #367"""
    deployment.create("in", "out")
    with counter("one").started(), counter("two").started():
        for number in range(3):
            deployment.send([number])
            deployment.wait_for_results(2 * number + 2)
    assert deployment.values() == sorted(numbered(3) * 2)


def test_each_worker_is_a_process_with_its_share_of_the_tasks(deployment: Deployment) -> None:
    """bytewax #405. `python -m bench streams` measures the throughput."""
    deployment.create("in", "out", partitions=2)
    deployment.write_program(COUNTER)
    parent = deployment.start("--workers", "2")
    victim, _ = deployment.wait_for_workers(2)
    os.kill(victim, signal.SIGKILL)
    wait_for(lambda: victim not in deployment.wait_for_workers(2), PATIENCE, "another worker")
    children = deployment.wait_for_workers(2)
    assert parent.pid not in children
    parent.kill()
    wait_for(lambda: gone(children), PATIENCE, "workers end with their parent")


def test_a_damaged_local_store_is_restored_from_the_log(
    deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    """KAFKA-21034"""
    deployment.create("in", "out")
    deployment.send(range(100), 100)
    counter().run(until_end=True)
    (file,) = deployment.state.rglob("*.sqlite")
    file.write_bytes(file.read_bytes().replace(b"s0/k77s0/k77", b"s0/kw7s0/k77"))
    deployment.send(range(100, 200), 100)
    counter().run(until_end=True)
    assert deployment.values() == numbered(200, 100)
    assert "is damaged" in caplog.text


@pytest.mark.parametrize("keys", [1000, soak(1_000_000)])
def test_after_a_kill_only_the_tail_of_the_log_is_read(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, keys: int
) -> None:
    """KAFKA-10247. `python -m bench streams` measures the time."""
    deployment.create("in", "out")
    deployment.write_program(COUNTER)
    deployment.send(range(keys), keys)
    worker = deployment.start()
    deployment.wait_for_results(keys)
    deployment.send([keys], keys)
    deployment.wait_for_results(keys + 1)
    deployment.send([keys + 1], keys)  # this commit says that the first results are delivered
    deployment.wait_for_results(keys + 2)
    worker.kill()
    fetch, offsets = RemotePartition.fetch, []

    def note(self: RemotePartition, offset: int, *arguments: Any, **options: Any) -> Any:
        offsets.extend([offset] * self.topic.name.endswith("commits"))
        return fetch(self, offset, *arguments, **options)

    monkeypatch.setattr(RemotePartition, "fetch", note)
    deployment.send([keys + 2], keys)
    counter().run(until_end=True)
    assert min(offsets) > keys
    assert deployment.values() == numbered(keys + 3, keys)


def test_a_worker_that_is_stuck_in_a_function_gives_its_task_up_and_can_be_stopped(deployment: Deployment) -> None:
    deployment.create("in", "out")
    deployment.write_program(
        "import pathlib, time\nfrom zbroker.streams import App\napp = App('app', stuck_after='2s')\n"
        "app.stream('in').map(lambda _: (pathlib.Path('stuck').touch(), time.sleep(3600))).to('out')"
    )
    deployment.send([1])
    stuck = deployment.start()
    wait_for((deployment.folder / "stuck").exists, PATIENCE)
    app = App("app")
    app.stream("in").to("out")
    stuck.terminate()
    app.run(until_end=True)
    assert deployment.values() == [1]
    assert stuck.wait(PATIENCE) == 0
    assert "other workers take over" in deployment.log.read_text()


def test_an_app_that_does_not_fit_the_cluster_does_not_start(
    deployment: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(UnknownTopic, match=r"exist: in, late, out; start any view .* run `zbroker topic create in`"):
        window_counter(tumbling("1m")).run()
    deployment.create("in", "out", "late")
    with window_counter(tumbling("1m"), commit_interval="100ms", idle="1d").started():
        deployment.wait_for_workers(1)
        with pytest.raises(InvalidApp, match="with another pipeline out; stop it first"):
            window_counter(tumbling("2m")).run()
        deployment.send([0])
        wait_for(lambda: deployment.admin.describe_app("app").tasks[0].processed, PATIENCE)
        with pytest.raises(InvalidApp, match=f":{os.getpid()} has run it as .*1m.* this program has .*2m"):
            window_counter(tumbling("2m")).run()
        with pytest.raises(InvalidApp, match="is running"):
            deployment.admin.reset_app("app")
    counter(start="latest").run(until_end=True)
    assert "the state of a pipeline out, which this program lacks" in caplog.text
    assert deployment.values() == []
    for topic in ("number.commits", "pipelines"):
        deployment.admin.delete_topic(f"_streams.app.{topic}")
        with pytest.raises(InvalidApp, match=f"{topic} was deleted.*zbroker app reset app"):
            counter().run()
    deployment.admin.reset_app("app")
    counter().run(until_end=True)
    assert deployment.values() == numbered(1)


def test_show_says_which_records_each_window_takes(deployment: Deployment) -> None:
    deployment.create("in", "own", "moved", "whole", "full")
    with Producer(deployment.servers) as producer:
        for minute in range(10):
            producer.send("in", b"1", key=b"k", timestamp=1_750_000_000_000 + minute * 60_000)
    app = App("app", history=0)
    app.stream("in").window(tumbling("1m"), allowed_lateness="1m").aggregate(n=total()).to("own")
    app.stream("in").key(str).window(tumbling("1h"), allowed_lateness="0").aggregate(n=total()).to("moved")
    app.stream("in").window(tumbling("1h")).aggregate(n=total()).to("whole")
    app.stream("in").window(tumbling("1m")).aggregate(n=total()).to("full")
    app.run(until_end=True)
    said = deployment.command("show", "app")
    assert "own: window(size=1m, every=1m, grace=1s) has a clock for each key" in said
    assert "moved: window(size=1h, every=1h, grace=1s) has one clock for all keys" in said
    assert "whole: window(size=1h, every=1h, grace=1s) takes any record" in said.splitlines()
    assert "full: window(size=1m, every=1m, grace=1s) takes any record since 2025-06-1" in said


def test_the_commands_show_an_error_and_the_ways_past_it(deployment: Deployment) -> None:
    deployment.create("in", "out")
    deployment.write_program(
        "from zbroker.streams import App\napp = App('app')\napp.stream('in').map(lambda n: 6 // n).to('out')"
    )
    deployment.send([1, 0, 2])
    said = deployment.command("run", "program:app", status=1)
    assert 'program.py", line 3' in said
    assert "out/0 has stopped: ZeroDivisionError at topic in, partition 0, offset 1" in deployment.command(
        "show", "app"
    )
    assert [(task.lag, task.processed) for task in deployment.admin.describe_app("app").tasks] == [(2, 1)]
    deployment.command("skip", "app")
    deployment.command("run", "program.py", "--until-end")
    assert deployment.values() == [3, 6]
    deployment.command("reset", "app", "--pipeline", "out")
    assert (deployment.command("list"), deployment.admin.describe_app("app").tasks) == ("app\n", ())
    deployment.command("delete", "app")
    assert ([topic.name for topic in deployment.admin.topics()], deployment.admin.groups()) == (["in", "out"], [])
    assert not list(deployment.state.rglob("*.sqlite"))


def test_metrics_are_served_and_explained(deployment: Deployment) -> None:
    deployment.create("in", "out")
    deployment.send(range(3))
    address, browser = f"127.0.0.1:{free_ports(1)}", urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with counter(http=address).started():
        deployment.wait_for_results(3)
        with browser.open(f"http://{address}/metrics") as page:
            assert b'zbroker_app_processed_total{app="app",stage="number",task="0"} 3.0' in page.read()
        with pytest.raises(urllib.error.HTTPError, match="421") as refused:
            browser.open(urllib.request.Request(f"http://{address}/metrics", headers={"Host": "evil.example"}))
        refused.value.close()
    guide = (EXAMPLES.parents[1] / "docs/reference/apps.md").read_text(encoding="utf-8")
    assert [name for name in METRICS if f"`zbroker_app_{name}`" not in guide] == []


def run_nexmark(
    deployment: Deployment, topics: nexmark_model.Topics, partitions: int, late_share: float, workers: int
) -> Any:
    """The rows of the nine queries. A worker is killed after each third of the input."""
    queries = list(nexmark_model.expected(topics))
    deployment.create(*topics, *queries, partitions=partitions)
    deployment.write_program(
        (EXAMPLES / "nexmark.py").read_text().replace('"nexmark"', '"app", session_timeout="3s", idle="1h"')
    )
    running, events = [deployment.start() for _ in range(workers)], nexmark_model.arrivals(topics, late_share)
    deployment.wait_for_workers(workers)
    for third in range(3):
        before = deployment.size("q1")
        for number in range(len(events) * third // 3, len(events) * (third + 1) // 3):
            deployment.producer.send(*events[number], partition=number % partitions)
        deployment.producer.flush()
        deployment.wait_for_results(min(before + 1, deployment.size("bid")), "q1")
        running.pop(0).kill()
        running.append(deployment.start())
    for worker in running:
        worker.kill()
    assert deployment.start("--until-end", "--workers", str(workers)).wait(5 * PATIENCE) == 0
    return {query: nexmark_model.rows_of(query, deployment.read(query)) for query in queries}


@pytest.mark.parametrize(
    ("partitions", "late_share", "workers"), list(itertools.starmap(soak, itertools.product((1, 7), (0, 0.01), (1, 3))))
)
def test_nexmark_while_workers_are_killed(
    deployment: Deployment, partitions: int, late_share: float, workers: int
) -> None:
    topics = nexmark_model.generate(20_000)
    assert run_nexmark(deployment, topics, partitions, late_share, workers) == nexmark_model.expected(topics)


TWO_PIPELINES = """
from streams.apps import counter
from zbroker.streams import count, total, tumbling
app = counter(session_timeout="3s", idle="1h")
app.stream("in").key(lambda n: n % 7).window(tumbling("1s", grace="0")).aggregate(n=count(), sum=total()).to("windows")
"""


@pytest.mark.parametrize(("workers", "rate", "seconds"), [soak(6, 20_000, 120)])
def test_every_result_comes_once_while_workers_and_leaders_fail(
    tmp_path: Path, workers: int, rate: int, seconds: int
) -> None:
    keys, begin, rng = 1000, nexmark_model.BEGIN, random.Random(0)

    def load() -> None:
        started = time.monotonic()
        for tenth in range(seconds * 10):
            time.sleep(max(0.0, started + tenth / 10 - time.monotonic()))  # sets the pace
            for value in range(tenth * rate // 10, (tenth + 1) * rate // 10):
                deployment.producer.send("in", value, b"%d" % (value % keys), timestamp=begin + tenth * 100)
        deployment.producer.flush()
        print(
            f"sent {rate * seconds} records in {time.monotonic() - started:.0f} s, {deployment.size()} were processed"
        )

    def goes_on() -> None:
        """Waits for the results of the next second's input."""
        deployment.wait_for_results(min(deployment.size("in") + rate, rate * seconds), patience=3 * PATIENCE)

    with (
        ClusterProcesses(tmp_path / "nodes") as cluster,
        Deployment(cluster.servers, tmp_path) as deployment,
        ThreadPoolExecutor() as pool,
    ):
        deployment.create("in", "out", "windows", partitions=workers)
        deployment.write_program(TWO_PIPELINES)
        running, faults = [deployment.start() for _ in range(workers)], Counter()
        deployment.wait_for_workers(workers)
        sending = pool.submit(load)
        for fault in itertools.takewhile(
            lambda _: not sending.done(), itertools.cycle(("kill", "leader", "freeze", "stop"))
        ):
            faults[fault] += 1
            rng.shuffle(running)
            if fault == "leader":
                cluster.kill(cluster.leader_of("_streams.app.number.commits", rng.randrange(workers)))
                goes_on()
                cluster.start().wait_until_healed(3 * PATIENCE)
            elif fault == "freeze":
                running[0].send_signal(signal.SIGSTOP)
                deployment.wait_for_workers(workers - 1)
                goes_on()
                running[0].send_signal(signal.SIGCONT)
            else:
                running.pop().send_signal(signal.SIGKILL if fault == "kill" else signal.SIGTERM)
                running.append(deployment.start())
            goes_on()
        sending.result()
        print(dict(faults))
        assert len(faults) == 4
        assert [worker.poll() for worker in running] == [None] * workers, deployment.log.read_text()
        for worker in running:
            worker.kill()
        assert deployment.start("--until-end").wait(5 * PATIENCE) == 0
        seen = [0] * keys
        with Consumer(cluster.servers, "out", start="earliest", until_end=True, deserializer="json") as results:
            for record in results:
                key = int(record.key)
                assert record.value == [seen[key] * keys + key, seen[key] + 1]
                seen[key] += 1
        assert sum(seen) == rate * seconds
        windows = sorted((one.value["start"], one.value["n"], one.value["sum"]) for one in deployment.read("windows"))
        groups = [
            (second, range(second * rate + first, (second + 1) * rate, 7))
            for second in range(seconds)
            for first in range(7)
        ]
        assert windows == sorted((begin + second * 1000, len(group), sum(group)) for second, group in groups)

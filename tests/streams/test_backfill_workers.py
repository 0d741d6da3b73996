"""Backfills, and edits of an unused app, with real workers."""

import random
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from streams.apps import window_counter

from zbroker.streams import App, count, tumbling
from zbroker.streams.worker.worker import register_app

pytestmark = pytest.mark.slow

MINUTE, DAY = 60_000, 86_400_000
FIRST_DAY = 20_000 * DAY
MEMORY_MIB = 32
PROGRAM = f"""
from zbroker.streams import App, count, tumbling
app = App("app", memory="{MEMORY_MIB}MiB", session_timeout="2s")
app.stream("in").window(tumbling("%s"), timestamp="start").aggregate(n=count()).to("out")
"""


def load(deployment, logger, times):
    for at in times:
        deployment.producer.send("in", 1, key=logger, timestamp=FIRST_DAY + at)
    deployment.producer.flush()


def test_the_advice_about_late_records_works(deployment):
    deployment.create("in", "out")
    deployment.write_program(PROGRAM.replace("memory=", "history=0, memory=") % "1d")
    for start in (5 * DAY, 0):  # one logger's files, with the newer file first
        load(deployment, b"a", range(start, start + 5 * DAY, DAY // 2))
        said = deployment.command("run", "program", "--until-end")
    assert "is 10d behind event time" in said
    assert "add --afresh" in deployment.command("run", "program", "--backfill", status=1)
    deployment.admin.reset_app("app")
    before = deployment.size()
    assert deployment.command("run", "program", "--backfill", "--until-end", "--workers", "2") == ""
    assert [record.value["n"] for record in deployment.read()[before:]] == [2] * 10


def test_a_backfill_continues_without_the_option_and_after_an_edit(deployment):
    deployment.create("in", "out", "late")
    load(deployment, b"a", [2 * DAY, 0, DAY])
    window_counter(tumbling("1h"))._begin_backfill(None, wait_for_cluster=True)
    with window_counter(tumbling("1d"), idle="200ms").started():
        deployment.wait_for_results(2)
    assert [record.value["end"] - FIRST_DAY for record in deployment.read()] == [DAY, 2 * DAY]
    assert deployment.size("late") == 0


def test_workers_of_an_edited_unused_app_race_and_lose_no_record(deployment):
    deployment.create("in", "out", "late")
    load(deployment, b"before the first start", [0])
    first = window_counter(tumbling("1h"), start="latest")
    register_app(first.pipelines(), first.settings)
    load(deployment, b"a", [0])
    edited = window_counter(tumbling("1d"), rekey=True, start="latest")
    with ThreadPoolExecutor(3) as pool:
        for future in [pool.submit(register_app, edited.pipelines(), edited.settings) for _ in range(3)]:
            future.result()
    edited.run(until_end=True)
    assert [record.value["n"] for record in deployment.read()] == [1]


def test_an_unused_app_takes_an_earlier_start_and_another_output(deployment, caplog):
    deployment.create("in", "out", "late", "copy")
    load(deployment, b"a", [0])
    first = window_counter(tumbling("1d"), start="latest")
    register_app(first.pipelines(), first.settings)
    second = window_counter(tumbling("1d"))
    second.stream("in").to("copy")
    register_app(second.pipelines(), second.settings)
    window_counter(tumbling("1d")).run(until_end=True)
    assert deployment.size() == 1
    assert deployment.admin.describe_app("app").pipelines == ("out",)
    assert "which this program lacks" not in caplog.text


def peak_mib(deployment, days):
    """Backfills shuffled files of ten loggers with a window for each record. Returns the worker's highest memory."""
    deployment.create("in", "out")
    files = [(logger, day) for logger in range(10) for day in range(days)]
    random.Random(days).shuffle(files)
    for logger, day in files:
        load(deployment, b"%d" % logger, range(day * DAY, (day + 1) * DAY, MINUTE))
    process = deployment.start("--backfill", "--until-end")
    watched, peak = psutil.Process(process.pid), 0
    while process.poll() is None:
        peak = max(peak, watched.memory_info().rss)
        time.sleep(0.02)
    assert (process.returncode, deployment.size()) == (0, len(files) * 1440), deployment.log.read_text()
    deployment.admin.delete_app("app")
    for topic in ("in", "out"):
        deployment.admin.delete_topic(topic)
    return peak >> 20


@pytest.mark.long
@pytest.mark.timeout(600)
def test_ten_times_the_backlog_stays_within_the_workers_memory(deployment):
    deployment.write_program(PROGRAM % "1m")
    usual = peak_mib(deployment, 7)
    tenfold = peak_mib(deployment, 70)
    print(f"peak memory: {usual} MiB for a week, {tenfold} MiB for ten weeks")
    assert tenfold - usual <= MEMORY_MIB


def test_the_advice_of_a_reset_keeps_an_app_from_counting_its_own_results_twice(deployment):
    deployment.create("in", "between", "out")
    app = App("app")
    app.stream("in").key(str).to("between")
    app.stream("between").aggregate(n=count()).to("out")
    deployment.send([7])
    for _ in range(2):  # the second pipeline's end is set before the first pipeline has written
        app.run(until_end=True)
    assert "reset the pipelines that read that topic" in deployment.admin.reset_risks("app", "between")[0]
    assert deployment.admin.reset_risks("app", "out") == []
    assert "`zbroker topic delete-records between --before latest`" in deployment.command("reset", "app", "--yes")
    for partition, end in deployment.admin.offsets("between").items():
        deployment.admin.delete_records("between", partition, end)
    for _ in range(2):
        app.run(until_end=True)
    assert [record.value for record in deployment.read()] == [{"n": 1}, {"n": 1}]


def test_a_reset_warns_if_state_has_records_that_the_input_has_lost(deployment):
    deployment.create("in", "copy", "out")
    app = App("app")
    app.stream("in").to("copy")
    app.stream("in").aggregate(n=count()).to("out")
    deployment.send([7])
    app.run(until_end=True)
    assert deployment.admin.reset_risks("app") == []
    for partition, end in deployment.admin.offsets("in").items():
        deployment.admin.delete_records("in", partition, end)
    (risk,) = deployment.admin.reset_risks("app")
    assert risk.startswith("the oldest records of in are gone")
    assert deployment.admin.reset_risks("app", "copy") == []

"""An app is stopped at a random point and edited. It gives the results of plain Python, or refuses with the way out."""

import random
from collections import Counter
from pathlib import Path

import pytest
from streams.edited_programs import BASE, CHAINS, CHANGES, JOINS, KEYS, WINDOWS, random_program

from zbroker.streams import AppFailed
from zbroker.streams.simulation import START
from zbroker.streams.task.commit_log import read_progress
from zbroker.streams.task.partition import partitions_of

GUIDE = Path(__file__).parents[2] / "docs/reference/apps.md"
EDITS = {edit.name: (change.outcome, edit) for change in CHANGES for edit in change.edits}


class Run:
    """A simulation of an app, and the records that it was sent."""

    def __init__(self, rng, program):
        self.rng = rng
        self.readings = []
        self.uploaded = set()
        self.test = program.build().simulate(partitions=rng.choice((1, 1, 2)))
        for key in KEYS if program.core in JOINS else ():
            self.test.send("right", {"key": key}, key)

    def send(self, count, program, *, pauses):
        """Sends records. Some are uploaded late if a chain of the program takes such records."""
        for _ in range(count):
            if pauses and self.rng.random() < 0.4:
                self.test.advance(self.rng.choice(("300ms", "300ms", "2500ms")))
            key = self.rng.choice(KEYS)
            at = self.test.now
            if program.core in CHAINS and program.lateness != "0" and self.rng.random() < 0.4:
                at = self.rng.randint(START, at)
                self.uploaded.add(len(self.readings))
            reading = {"id": len(self.readings), "weight": 1, "at": at, "key": key, "same_key": key}
            self.readings.append(reading)
            self.test.send("in", reading, key, timestamp=at, run=False)

    def has_passed_a_record(self):
        async def read(scheduler):
            return [await read_progress(log) for log in await partitions_of(scheduler, ["_streams.app.out.commits"])]

        tasks = self.test.host.call(read)
        return any(task.counts.processed > task.from_tables for task in tasks)

    def stop_somewhere(self):
        """Lets the app take a few steps. Then it stops in order, or is about to be killed."""
        for _ in range(self.rng.randrange(12)):
            self.test.step()
        if self.rng.random() < 0.3:
            self.test.manager.stop()
            self.test.advance("5s")
        elif self.rng.random() < 0.5:
            self.test.host.requests.clear()

    def start(self, program):
        """Starts a program. Returns why it was refused, or an empty text."""
        self.test.pipelines = program.build().pipelines()
        self.test.crash()
        try:
            self.test.step()
        except AppFailed as error:
            return str(error)
        return ""


def check(name, seed, monkeypatch):
    """Returns whether the edit was refused at first."""
    outcome, edit = EDITS[name]
    rng = random.Random(f"{name} {seed}")
    old, new = edit.make(random_program(rng, edit.cores))
    if edit.reversible and seed % 2:
        old, new = new, old
    monkeypatch.setattr("zbroker.streams.task.processor.RECORDS_MAX", rng.choice((2, 100_000, 100_000)))
    report = f"seed {seed}: from {old} to {new}"
    run = Run(rng, old)
    with run.test as test:
        run.send(rng.randrange(10), old, pauses=True)
        test.run()
        while outcome == "refused" and not run.has_passed_a_record():  # an unused pipeline takes any edit
            run.send(1, old, pauses=True)
            test.run()
        settled = len(run.readings)
        run.send(rng.randrange(1, 8), old, pauses=False)
        run.stop_somewhere()
        refusal = run.start(new)
        assert bool(refusal) == (outcome == "refused") or "between" in outcome, f"{refusal!r}; {report}"
        if refusal:
            assert "`zbroker app reset app --pipeline out`" in refusal, report
            assert run.start(old) == "", report
            if outcome == "refused":
                new = old
            else:
                assert "run the earlier program while its input pauses" in refusal, report
                test.advance("1m")
                test.manager.stop()
                test.run()
                settled = len(run.readings)
                assert run.start(new) == "", report
        unsettled = len(run.readings)
        run.send(rng.randrange(6), new, pauses=True)
        test.advance("1m")
        if outcome == "begins again":
            old = new
        results = [record for topic in dict.fromkeys((old.output, new.output)) for record in test.read(topic)]
        # Without allowed_lateness before or after the edit, the window of an upload may have gone.
        late = {number for number in run.uploaded if number >= settled and "0" in (old.lateness, new.lateness)}
        check_results(results, run.readings, old, new, range(settled, unsettled), late, report)
        if new.has_copy:
            assert sorted(record.value["id"] for record in test.read("copy")) == list(range(len(run.readings))), report
        warnings = test.warnings
        if new.late:
            warnings = [line for line in warnings if "as they did before the app had late=" not in line]
        assert [line for line in warnings if not (late and "late records" in line)] == [], report
    return bool(refusal)


def check_results(results, readings, old, new, either, late, report):
    """Takes the ids of the records that `either` program may have processed, and of those that may be `late`."""
    codes = Counter()
    for record in results:
        window = record.key, record.value.get("start")
        if new.core in JOINS:
            assert record.value["right"] == record.key, report
            codes[window] += record.value["code"]
        else:
            codes[window] = record.value["code"]
    if new.core in WINDOWS and not (old.changes or new.changes):
        assert len(results) == len(codes), report
    weighted = []
    for reading in readings:
        number = reading["id"]
        weight = max((code // BASE**number % BASE for code in codes.values()), default=0)
        programs = [new] if number >= either.stop else [old, new]
        # A record that was filtered out causes no commit at once, so the new program may read it again.
        if number < either.start and old.weight_of(reading):
            programs = [old]
        is_late = number in late and not weight
        assert is_late or weight in [program.weight_of(reading) for program in programs], f"record {number}; {report}"
        if weight:
            weighted.append(reading | {"weight": weight})
    assert codes == new.codes_of(weighted), report


@pytest.mark.slow
@pytest.mark.parametrize("name", EDITS)
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 40), marks=pytest.mark.soak)], ids=["few", "many"])
@pytest.mark.usefixtures("flaws_ignored")
def test_an_edited_app_gives_the_results_of_plain_python_or_is_refused(seeds, name, monkeypatch):
    for seed in seeds:
        check(name, seed, monkeypatch)


def test_the_guide_has_the_table_of_these_changes():
    rows = [f"| {change.change} | {change.effect} |\n" for change in CHANGES]
    table = "| change | effect |\n|---|---|\n" + "".join(rows)
    assert f"\n{table}\n" in GUIDE.read_text(), f"the guide needs this table:\n{table}"

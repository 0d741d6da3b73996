"""Random histories of an archived topic. Each answer is right, or its gaps account for the difference."""

from __future__ import annotations

import json
import random
from datetime import UTC, datetime

import pytest
from support.archives import archived, data_files
from support.bridges import stored
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.backup import backup, restore
from zbroker.testing.nodes import wait_for

MARCH_3_S = 1_772_496_000


def moment(n):
    return None if n is None else datetime.fromtimestamp(MARCH_3_S + n, UTC)


class History:
    """Record n has the value n, and is written n seconds after the first."""

    def __init__(self, seed, archive, admin, run):
        self.random = random.Random(seed)
        self.compacts = seed % 3 == 1
        self.archive = archive
        self.admin = admin
        self.run = run
        self.offsets = []
        self.predecessors = []
        self.lineage = []
        """The records that were written to the present topic or to its ancestors."""
        self.given_up = set()
        """The records that came after the newest file when their topic was gone. Nothing remembers them."""
        self.erased = set()
        """The records of all erasures. A restore may have brought some of them back."""
        self.hidden = set()
        """Those that the files may still have, and that the present topic's erasures reach."""
        self.backups = []
        self.create()

    def create(self):
        settings = {"cleanup": "compact,delete", "segment_size": "1MiB", "min_dirty": 1} if self.compacts else {}
        self.admin.create_topic(self.archive.topic, 1, **settings)

    def in_log(self):
        return {json.loads(record.value)["n"] for record in stored(self.archive.servers, self.archive.topic)}

    def in_files(self):
        return set(map(int, archived(self.archive.folder)))

    def write(self, key=None, padding=0):
        with Producer(self.archive.servers, compression="none") as producer:
            for _ in range(4):
                n = len(self.offsets)
                value = json.dumps({"n": n}).encode() + b" " * padding
                sent = producer.send(self.archive.topic, value, key or str(n), timestamp=moment(n))
                self.offsets.append(sent.result().offset)
                self.predecessors.append(set(self.lineage))
                self.lineage.append(n)

    def compact(self):
        if self.compacts:
            first = len(self.offsets)
            self.write(f"key {first}")
            self.write(padding=600_000)
            wait_for(lambda: not self.in_log() & set(range(first, first + 3)), PATIENCE, "a compaction")

    def catch_up(self):
        assert "bridge ended" in self.run(*self.archive.arguments, "--until-end")[1]

    def expire(self):
        self.admin.delete_records(self.archive.topic, 0, self.random.randint(0, len(self.lineage)))

    def erase(self):
        if not self.compacts:  # which refuses a period
            since, until = sorted(self.random.sample(range(len(self.offsets) + 1), 2))
            others = self.in_files() - set(range(since, until))
            self.admin.erase_records(self.archive.topic, since=moment(since), until=moment(until))
            self.erased.update(range(since, until))
            self.hidden = set(range(since, until))
            self.check()
            self.catch_up()
            assert not self.in_files() & self.hidden
            assert self.in_files() >= others
            self.hidden = set()

    def delete_file(self):
        if files := data_files(self.archive.folder):
            self.random.choice(files).unlink()

    def recreate(self):
        self.admin.delete_topic(self.archive.topic)
        self.create()
        self.lineage = []

    def back_up(self):
        folder = self.archive.root.with_name(f"backup{len(self.backups)}")
        backup(self.archive.servers, folder, [self.archive.topic])
        self.backups.append((folder, list(self.lineage)))

    def restore(self):
        folder, lineage = self.random.choice(self.backups)
        self.admin.delete_topic(self.archive.topic)
        restore(self.archive.servers, folder, [self.archive.topic])
        self.lineage = list(lineage)

    def check(self):
        written = range(len(self.offsets))
        in_files = self.in_files() - self.hidden
        kept = in_files | self.in_log()
        self.given_up |= {n for n in written if n > max(in_files, default=-1) and n not in self.lineage}
        start, until = sorted(self.random.sample(range(len(written) + 1), 2))
        start, until = self.random.choice([(None, None), (0, None), (start, until)])
        period = set(written[start:until])
        found = []
        options = {"start": moment(start), "until": moment(until), "all_versions": True, "on_basis": found.append}
        answer = [n for (n,) in self.archive.query("select n from T", **options)]
        # An older backup brings erased records back, which a query shows only where no file covers their offsets.
        returned = {n for n in self.erased - self.hidden if n not in in_files and n not in answer}
        assert sorted(answer) == sorted((kept & period) - returned)
        [topic] = found[0].topics
        assert topic.records == len(answer)
        of_gaps = [note for note in found[0].notes if "of a deleted topic" not in note]
        assert bool(of_gaps) == bool(topic.gaps)
        if len(of_gaps) < len(found[0].notes):
            assert (in_files & period) - set(self.lineage)
        # A restore can bring back older records, which the archive then has after newer records.
        first_archived = next(iter(archived(self.archive.folder)), len(written))
        for n in period - kept - self.given_up - self.erased:
            has_expired = start is None and n < first_archived and not self.predecessors[n] & kept
            assert has_expired or any(self.offsets[n] in gap.offsets for gap in topic.gaps), (n, options, topic)
        for gap in topic.gaps:
            assert any(self.offsets[n] in gap.offsets for n in set(written) - kept), gap


@pytest.mark.parametrize("number", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 36))])
def test_an_answer_is_right_or_names_its_gaps(number, archive, admin, run):
    history = History(number, archive, admin, run)
    for step in (history.write, history.catch_up, history.write, history.back_up):
        step()
    steps = ["catch_up"] * 4 + ["expire", "delete_file", "restore"] * 2 + ["compact", "recreate", "back_up", "erase"]
    history.random.shuffle(steps)
    for step in steps:
        if history.random.random() < 0.7:
            history.write()
        getattr(history, step)()
        print(step, history.lineage, [path.name[14:-8] for path in data_files(archive.folder)])
        history.check()

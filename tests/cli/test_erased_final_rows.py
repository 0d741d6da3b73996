"""`topic erase` counts the final rows that it deletes, and names the views that keep some."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys

import pytest
from click.testing import CliRunner
from support.loading import Topic
from support.patience import PATIENCE

from zbroker import Admin, Producer
from zbroker.cli import terminal
from zbroker.cli.commands import view as view_commands
from zbroker.cli.root import cli
from zbroker.client.admin import erase_operations
from zbroker.client.admin.partition_history import find_topic
from zbroker.errors import Forbidden, InvalidRequest, UnsupportedVersion
from zbroker.operations.consequences import final_views
from zbroker.testing.nodes import running_node

pytestmark = pytest.mark.slow

OPTIONS = ["--each", "hour", "--time-zone", "UTC", "--until-end"]
PERIOD = ["--from", "2023-11-01T00:00:00Z"]


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    with running_node(folder, topics={"fsync": "never"}) as node, Admin(node.servers, PATIENCE) as client:
        client.address = node.servers
        yield client


@pytest.fixture(autouse=True)
def _quick_and_quiet(monkeypatch):
    monkeypatch.setattr(erase_operations, "ANNOUNCING_S", 0)
    monkeypatch.setattr(view_commands, "log_to_stderr", lambda: None)


def run(admin, *arguments, text=None):
    done = CliRunner().invoke(cli, [*arguments, "--servers", admin.address], input=text, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done


class Ovens(Topic):
    """Four of seven records have expired while the views were stopped."""

    def __init__(self, admin, *kinds):
        super().__init__(admin, partitions=1)
        with Producer(admin.address, serializer="json") as producer:
            for day, key in (
                (1, "gone"),
                (1, "oven 'b'"),
                (2, "oven 'b'"),
                (2, "a"),
                (5, "oven 'b'"),
                (6, "a"),
                (7, "a"),
            ):
                producer.send(self.name, {"n": 1}, key, timestamp=1_700_000_000_000 + day * 86_400_000).result(PATIENCE)
        self.hourly, self.totals = f"{self.name}_hourly", f"{self.name}_totals"
        sql = f"""select _key as k, date_trunc('hour', _timestamp) as hour, sum(n) from "{self.name}" group by all"""
        self.commands = {"hourly": [self.hourly, sql], "totals": [self.totals, sql.replace("_key as k, ", "")]}
        for kind in kinds:
            run(admin, "view", "run", *self.commands[kind], *OPTIONS)
        admin.delete_records(self.name, 0, 4)


def keys_after_a_run(admin, topic):
    run(admin, "view", "run", *topic.commands["hourly"], *OPTIONS)
    return re.findall(r'"k":"(\w+)', run(admin, "table", "list", topic.hourly).stdout)


def test_a_script_needs_yes_for_final_rows_and_only_for_those(admin):
    topic = Ovens(admin, "hourly")
    assert "final" not in topic.erase("--from", "2023-11-21T00:00:00Z")
    assert f"to delete 4 final rows of {topic.hourly}, add --yes" in topic.erase(*PERIOD, status=1)
    assert "to delete 2 final rows" in topic.erase("--record-key", "oven 'b'", status=1)
    assert "keeps final rows" in topic.erase("--until", "2023-11-21T00:00:00Z")
    assert sorted(keys_after_a_run(admin, topic)) == ["a", "gone", "oven", "oven"]
    assert "the views delete 1 final row" in topic.erase("--record-key", "gone", *PERIOD, "--yes")
    assert sorted(keys_after_a_run(admin, topic)) == ["a", "oven", "oven"]


def test_the_question_has_the_final_rows(admin, monkeypatch):
    topic = Ovens(admin, "hourly")
    monkeypatch.setattr(terminal, "can_ask", lambda: True)
    done = CliRunner().invoke(cli, ["topic", "erase", topic.name, *PERIOD, "--servers", admin.address], input="n\n")
    assert (done.exit_code, f", and 4 final rows of {topic.hourly}, for good?" in done.output) == (1, True)
    assert len(keys_after_a_run(admin, topic)) == 7


def test_rows_that_cannot_be_counted_need_yes_too(admin, monkeypatch):
    topic = Ovens(admin, "hourly")

    async def refuse(*_arguments):
        raise Forbidden("no right")

    monkeypatch.setattr(final_views, "scan", refuse)
    assert f"an unknown number of final rows of {topic.hourly}, add --yes" in topic.erase(*PERIOD, status=1)


def test_before_the_upgrade_is_finished_only_a_whole_key_takes_final_rows(admin, monkeypatch):
    topic = Ovens(admin, "hourly")
    monkeypatch.setattr(erase_operations, "REOPEN_LEVEL", 1000)
    with pytest.raises(UnsupportedVersion, match="finish-upgrade"):
        admin.erase_records(topic.name, since=1, final_rows=True)
    with pytest.raises(InvalidRequest, match="add since"):
        admin.erase_records(topic.name, until=1, final_rows=True)
    assert "keeps final rows" in topic.erase("--record-key", "a", *PERIOD)
    assert "deletes 2 final rows" in topic.erase("--record-key", "oven 'b'", "--yes")
    assert sorted(keys_after_a_run(admin, topic)) == ["a", "gone"]


def test_it_names_only_the_views_that_keep_final_rows(admin, tmp_path):
    topic = Ovens(admin, "hourly", "totals")
    run(admin, "view", "run", f"{topic.name}_younger", topic.commands["totals"][1], *OPTIONS)

    def advice(*selection, status=0):
        return re.findall(r"the view (\S+) keeps final.*run `(.*)`", topic.erase(*selection, "--yes", status=status))

    assert not advice("--from", "2023-11-21T00:00:00Z")
    cutting = ["--from", "2023-11-15T22:30:00Z", "--until", "2023-11-16T00:00:00Z"]
    assert [name for name, _ in advice(*cutting, status=1)] == [topic.hourly, topic.totals]
    assert advice("--record-key", "gon", status=1)
    assert advice("--record-key", "hour", status=1)
    assert advice("--record-key", "gone")
    [(name, command)] = advice("--record-key", "oven 'b'")
    assert (name, keys_after_a_run(admin, topic)) == (topic.totals, ["a", "a"])
    first, *others = run(admin, "table", "list", name).stdout.splitlines(keepends=True)
    (tmp_path / "rows.txt").write_text(first)
    command = command.replace("-0 zbroker", f"-0 {shlex.quote(sys.executable)} -m zbroker")
    subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
    assert run(admin, "table", "list", name).stdout == "".join(others)


def test_a_load_for_final_rows_names_the_views_that_ignore_it(admin):
    topic = Ovens(admin, "hourly", "totals")

    def ignoring(day):
        command = ["produce", topic.name, "--csv", "--time-field", "at", "--record-key", "a"]
        said = run(admin, *command, text=f"at,n\n2023-11-{day}T10:10Z,1\n").output
        return re.findall(r"do not count in (.*)\. To", said)

    assert (ignoring(14), ignoring(25)) == ([f"{topic.hourly} and {topic.totals}"], [])
    topic.erase("--record-key", "a", *PERIOD, "--yes")
    assert ignoring(14) == [topic.totals]


def test_only_an_answer_or_yes_reopens_the_rows_of_a_mirrors_views(admin):
    topic = Ovens(admin)
    admin.create_topic(f"{topic.name}_copy", 1)
    run(admin, "bridge", f"topic:{topic.name}", f"topic:{topic.name}_copy", "--group", topic.name, "--until-end")
    assert "final rows" not in topic.erase("--record-key", "a", *PERIOD)
    assert "any views of the mirror" in topic.erase(*PERIOD, "--yes")
    assert [one.reopens for one in find_topic(admin, topic.name).erasures] == [False, True]

"""What is typed by people who know other tools, or in another order: the error says what was meant."""

from __future__ import annotations

import shlex

import pytest
from click.testing import CliRunner

from zbroker.cli.errors import with_advice
from zbroker.cli.root import cli
from zbroker.errors import ServersUnreachable, UnknownTopic
from zbroker.formats.record_format import find_surprise


def said(line: str) -> str:
    result = CliRunner().invoke(cli, shlex.split(line), prog_name="zbroker")
    assert result.exit_code == 2, result.output
    assert len(result.stderr.splitlines()) == 1
    return result.stderr


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("sales consume", "did you mean `zbroker consume sales`?"),
        ("create topic sales", "did you mean `zbroker topic create sales`?"),
        ("topic sales create", "did you mean `zbroker topic create sales`?"),
        (
            "list",
            (
                "did you mean `zbroker topic list` or `zbroker table list` or `zbroker app list` "
                "or `zbroker view list` or `zbroker group list` or `zbroker queue list` "
                "or `zbroker transaction list` or `zbroker service list` or `zbroker user list`?"
            ),
        ),
        ("status", "did you mean `zbroker mqtt status` or `zbroker cluster status`?"),
        ("topic delet sales", "did you mean 'delete'?"),
        ("publish sales", "did you mean 'produce'?"),
        ("topic alter sales --retention-size 1GB", "did you mean '--set retention_size=…'?"),
        ("version", "did you mean '--version'?"),
        ("-V", "did you mean '--version'?"),
        ("ping", "did you mean 'cluster status'?"),
        ("whatever", "expected one of dev, console, completion, topic"),
        ("topic colour", "expected one of "),
        ("consume sales --since -1h", "did you mean '--from'?"),
        ("consume sales --from-beginning", "did you mean '--from earliest'?"),
        ("consume sales -n 5", "did you mean '--last'?"),
        ("consume sales --from -5", "the last 5 records are --last 5"),
        ("consume sales --from 1h", "expected -1h to start that long ago"),
        ("consume --topic sales", "the topic is an argument, as in `zbroker consume sales`"),
        ("consume sales --bootstrap-server a:1", "did you mean '--servers'?"),
        ("consume sales --max many", "found 'many', expected a whole number of at least 1"),
        ("consume sales --until 2999-01-01", "in the future"),
        ("consume sales --from", "see `zbroker consume --help`"),
        ("--servers a:1 topic list", "put options after the whole command"),
        ("topic delete sales --force", "did you mean '--yes'?"),
        ("produce sales -k a", "did you mean '--record-key'?"),
        ("produce sales --header a=b", "did you mean '--record-header'?"),
        ("produce sales -H a=b", "did you mean '--record-header'?"),
        ("produce sales -p 1", "did you mean '--partition'?"),
        ("produce sales -K :", "did you mean '--key-separator'?"),
        ("consume sales -k :", "did you mean '--key-separator'?"),
        ("consume sales -p 1", "did you mean '--partition'?"),
        ("topic list -p 5550", "did you mean '--servers'?"),
        ("produce sales hello", "records come on standard input"),
        ("produce sales --csv lab.csv", "TOPIC < FILE"),
        ("consume sales --until-end --csv", "add --from earliest"),
        ("consume sales --until -1h --parquet a.parquet", "add --from earliest"),
        ("topic list --servers node1", "expected HOST:PORT, such as node1:5550"),
    ],
)
def test_suggestions(line: str, meant: str) -> None:
    assert meant in said(line)


def test_advice_takes_the_place_of_a_question() -> None:
    error = ServersUnreachable("no server answered (a:1); is the node running? (it was asked before)")
    assert with_advice(error).startswith("no server answered (a:1) (it was asked before); start a node")
    error.details["servers"] = ["a:1", "b:1"]
    assert "; start those nodes with `zbroker run`, or name one" in with_advice(error)


def test_a_missing_topic_gets_each_advice_once() -> None:
    advised = with_advice(UnknownTopic("there is no topic 'a'; topics are made by `zbroker topic create`"))
    assert (advised.count("topic create"), advised.count("topic list")) == (1, 1)
    of_a_queue = "queue 'q' has no topic 'a' (it has b); declare it with that"
    assert with_advice(UnknownTopic(of_a_queue)) == of_a_queue


def test_a_negative_value_is_told_from_an_option() -> None:
    assert "put -- before a value" in said("table put config cellar.min -5.5")


@pytest.mark.parametrize("line", ["help", "help consume", "topic help", "help topic create"])
def test_help_is_a_command_too(line: str) -> None:
    result = CliRunner().invoke(cli, shlex.split(line), prog_name="zbroker")
    assert result.exit_code == 0
    named = " ".join(word for word in shlex.split(line) if word != "help")
    assert result.stdout.startswith(f"Usage: zbroker {named}".rstrip())


@pytest.mark.parametrize(
    ("first", "word"),
    [
        (b"a\r", "CR LF"),
        (b"\xef\xbb\xbfa", "byte order mark"),
        (b"\xff\xfea\0", "UTF-16"),
        (b"a", ""),
    ],
)
def test_what_may_not_be_meant_of_lines_is_said(first: bytes, word: str) -> None:
    assert word in (find_surprise(first) or "")

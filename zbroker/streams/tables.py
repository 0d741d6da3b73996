"""Checks that a stream can be written with `.to_table()`, and chooses the settings of the table's topic.

In a table, each record is a version of a row, and replaces that row's earlier version. So the stream must come from an
aggregate or from another table's rows, through steps that keep track of which row an event belongs to. The table's
*kind* says how rows relate to keys (`formats.row_versions`):

- `KEYS`: each key has one row, as for a running total.
- `WINDOWS`: a key has a row for each window.
- `TOTALS` and `RESULTS`: the same two after `.key()` or `.merge()`, where several rows may have got the same key.

Compaction keeps only the newest record of each key, so only a table of the kind `KEYS` may be compacted. Any other
needs a topic that keeps all records for ever, or it would lose rows that are still valid.
"""

from __future__ import annotations

from zbroker.base.text import command_line
from zbroker.errors import InvalidApp
from zbroker.formats.row_versions import KEYS, RESULTS, TOTALS, WINDOWS
from zbroker.protocol import messages
from zbroker.streams.topology import Node, Pipeline, Repartition, Source

COMPACTED = {"cleanup": "compact"}
FOREVER = {"cleanup": "delete", "retention": "forever", "retention_size": "unlimited"}


def table_kind(root: Node) -> bytes:
    """Returns the kind of table that a stream's rows form. Raises `InvalidApp` if its records are no rows."""
    if isinstance(root, Source):
        if root.is_rows:
            return KEYS
        raise InvalidApp(
            f"to_table writes the results of .aggregate(…), and the records of {root.topic} pass none; write them "
            f'with .to(), read a compacted topic with app.table("{root.topic}").rows(), or keep the newest record of '
            "each key of another topic with .aggregate(row=last())"
        )
    if isinstance(root, Repartition):
        return _sharing_keys(root.input)
    if root.is_running or root.is_window:
        return KEYS if root.is_running else WINDOWS
    if root.is_merge or root.selects_key:
        return _sharing_keys(*root.inputs)
    if not root.keeps_rows:
        raise InvalidApp(
            f"to_table cannot tell which row a result of {root.call or root.state or 'an alarm'} replaces; only map, "
            "filter, key, merge and joins with tables may lie between .aggregate(…) and .to_table(), so use .to()"
        )
    return table_kind(root.inputs[0])


def _sharing_keys(*nodes: Node) -> bytes:
    """Returns the kind of table for the rows of some streams, if several of those rows may have the same key."""
    kinds = set(map(table_kind, nodes))
    return TOTALS if kinds <= {KEYS, TOTALS} else RESULTS


def table_topics(pipelines: list[Pipeline]) -> dict[str, dict[str, str]]:
    """Returns the settings with which each table's topic is created, by its name."""
    uncompacted = {pipeline.output for pipeline in pipelines if pipeline.table != KEYS}
    return {str(one.output): FOREVER if one.output in uncompacted else COMPACTED for one in pipelines if one.table}


def topic_command(verb: str, topic: str, settings: dict[str, str]) -> str:
    """Returns the command that creates or alters a topic with some settings."""
    return command_line(f"topic {verb}", topic, set=[f"{name}={value}" for name, value in settings.items()])


def check_table(pipeline: Pipeline, topic: messages.Topic) -> None:
    """Raises `InvalidApp` if compaction would remove present rows of a table."""
    if pipeline.table != KEYS and topic.settings["cleanup"] != "delete":
        alter = topic_command("alter", topic.name, table_topics([pipeline])[topic.name])
        raise InvalidApp(
            f"a key of the table {topic.name} may have several rows, as for its windows, and compaction would keep "
            f"only the newest; run `{alter}`, or name a new topic"
        )


def retention_warning(topic: messages.Topic, wanted: dict[str, str]) -> str:
    """Returns the warning for a table whose rows expire, or empty text. `wanted` is from `table_topics`."""
    settings = topic.settings
    if settings["cleanup"] == "compact" or (settings["retention"], settings["retention_size"]) == (
        "forever",
        "unlimited",
    ):
        return ""
    return (
        f"the table {topic.name} loses each row that does not change within the topic's retention; to keep all rows, "
        f"run `{topic_command('alter', topic.name, wanted)}`"
    )

"""Words the advice for a restore that is refused because the cluster has topics with the saved topics' names.

Programs often create their topics again in a new cluster before anybody restores them. The advice consists of commands
that can be pasted, so it must be safe. It does not tell the user to delete an original, which is the very topic that
was backed up. Before another topic is deleted, it has the topic's records saved to a file, unless the topic is known to
have had none. The state of apps and of the MQTT server is not saved, since it cannot be appended to the restored state.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from zbroker.backup.app_logs import app_of
from zbroker.base.text import command_line, join_names
from zbroker.client.admin.batch_client import BatchClient, count_records
from zbroker.client.table.table import KeyValueTable
from zbroker.errors import OffsetOutOfRange, ZBrokerError
from zbroker.gateways.mqtt.snapshot import POSITIONS_KEY, SERVER_KEY
from zbroker.protocol import messages
from zbroker.shared.mqtt.routes import STATE_TOPIC

READ_BYTES = 16 << 10


class RestoreCall(msgspec.Struct, frozen=True):
    """The arguments of a restore.

    Attributes:
        connection: the options that lead a command to the same cluster. Without them, a pasted `topic delete` could
            reach another cluster.
    """

    folder: Path
    topics: Sequence[str]
    removed: bool
    users: bool
    replicas: int | None
    connection: dict[str, str]
    undo_erasures: bool = False

    def command(self, name: str, *arguments: object, **options: object) -> str:
        """Returns any command for the same cluster."""
        return command_line(name, *arguments, **options, **self.connection)

    def again(self, **changes: object) -> str:
        """Returns the command of this restore, with some arguments changed."""
        call = replace(self, **changes)
        options = {"topic": list(call.topics), "removed": call.removed, "users": call.users, "replicas": call.replicas}
        return call.command("restore", call.folder, **options, undo_erasures=call.undo_erasures)


def find_unwritten(client: BatchClient, servers: str | Sequence[str], topics: Sequence[messages.Topic]) -> list[str]:
    """Returns those of some topics that are known to have had no record, apart from the MQTT server's own entries."""
    unwritten = []
    with contextlib.suppress(ZBrokerError):  # the advice then saves the other topics' records first
        for topic in topics:
            if topic.restoring:
                continue
            if topic.name == STATE_TOPIC:
                is_unwritten = _has_no_devices(servers, client.timeout)
            else:
                is_unwritten = all(_has_only_fences(client, topic, number) for number in range(len(topic.partitions)))
            if is_unwritten:
                unwritten.append(topic.name)
    return unwritten


def _has_no_devices(servers: str | Sequence[str], timeout: float) -> bool:
    with KeyValueTable(servers, STATE_TOPIC, request_timeout=timeout) as table:
        return all(record.key in (SERVER_KEY, POSITIONS_KEY) for record in table.records())


def _has_only_fences(client: BatchClient, topic: messages.Topic, partition: int) -> bool:
    """Returns whether a partition has had no record. An MQTT server writes a blank batch to it when it starts."""
    offset = 0
    while True:
        try:
            reply, batches = client.read(topic, partition, offset, size=READ_BYTES)
        except OffsetOutOfRange:  # its first records are deleted
            return False
        if count_records(batches) or reply.replicated_end > reply.high_watermark:
            return False
        if reply.next_offset >= reply.high_watermark:
            return True
        offset = reply.next_offset


def advise_replacing(call: RestoreCall, in_the_way: Sequence[str], unwritten: Sequence[str]) -> str:
    """Returns the steps that take some topics out of the way, and end in the restore that was asked for."""
    written = [name for name in in_the_way if name not in unwritten]
    facts = [_nobody_wrote(unwritten)] if unwritten else []
    if written:
        facts.append(f"{', '.join(written)} may have records that the backup lacks")
    steps = [f"run `{call.command('topic delete', *in_the_way)}`", f"then `{call.again()}`"]
    # Sessions and an app's state cannot be appended to those of the backup.
    if kept := [name for name in written if name != STATE_TOPIC and not app_of(name)]:
        name = kept[0] if len(kept) == 1 else "TOPIC"
        which = "its records" if len(kept) == 1 else f"the records of {', '.join(kept)}, each"
        consume = call.command("consume", name, **{"from": "earliest"}, until_end=True, json=True)
        produce = call.command("produce", name, json=True)
        steps.insert(0, f"save {which} with `{consume} > {name}.jsonl`")
        steps.append(f"and append the saved records with `{produce} < {name}.jsonl`")
    if written:
        steps.insert(0, "stop the programs that write there")
    return f"{', and '.join(facts)}; {', '.join(steps)}"


def advise_adding(call: RestoreCall, missing: Sequence[str], unwritten: Sequence[str]) -> str:
    """Returns the steps for a cluster that still has some of the saved topics themselves.

    Args:
        missing: the saved topics that the cluster lacks.
        unwritten: the topics in the way that were created again, and have had no record since.
    """
    wanted = sorted({*missing, *unwritten})
    if not wanted:
        return (
            "this cluster already has all topics of the backup, so name another cluster with --servers. To get a "
            "topic's lost records back, follow docs/guides/damaged-records.md"
        )
    advice = f"restore only what is missing in the cluster ({join_names(wanted)}) with `{call.again(topics=wanted)}`"
    if not unwritten:
        return advice
    return f"{_nobody_wrote(unwritten)}; run `{call.command('topic delete', *unwritten)}`, and then {advice}"


def _nobody_wrote(names: Sequence[str]) -> str:
    return f"nobody has written to {', '.join(names)}"

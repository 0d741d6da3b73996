"""Reads a cluster's topics, queues and users, and makes them match `resources.yaml`.

`zbroker apply` and deployments use this. `changes` finds the differences without I/O. This module adds the checks that
need the cluster's records, and the users' keys. These checks come before the first change, so the user can see the
differences and decline. Topics are changed first, then queues, users and keys.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import InvalidSchema
from zbroker.operations.consequences.settings import consequences_of_settings
from zbroker.operations.deploy.resources.changes import Changes, Present, TopicChange, compare
from zbroker.operations.deploy.resources.file import Resources
from zbroker.operations.deploy.resources.key_files import KeyFiles
from zbroker.operations.deploy.resources.user_entries import password_advice
from zbroker.protocol.messages import ProtobufSchema, TopicSchema
from zbroker.shared.mqtt.routes import OWN_TOPICS
from zbroker.shared.security.keys import KeyFile


def read_present(client: BatchClient, wanted: Resources) -> Present:
    """Returns what a cluster has. It reads queues and users only if the file needs them."""
    client.metadata()
    cluster = client.metadata()  # from the controller, which the first answer named
    found = {topic.name: topic for topic in client.topics()}
    has_users = wanted.users is not None and cluster.cluster_keys
    return Present(
        nodes=len(cluster.nodes),
        cluster_id=cluster.cluster_id or "",
        topics=found,
        queues={queue.name: queue for queue in client.declared_queues()} if wanted.queues else {},
        users={user.name: user for user in client.users()} if has_users else None,
        is_restored=any(one.restored_from for one in cluster.topics) and not any(t.restoring for t in cluster.topics),
    )


class Application:
    """The changes that make a cluster match a file. Creating it checks them, and changes nothing."""

    def __init__(
        self, wanted: Resources, present: Present, files: KeyFiles | None, client: BatchClient | None, *, is_first: bool
    ) -> None:
        """
        Args:
            files: None if no keys are to be made.
            client: None if the cluster does not exist yet.
            is_first: see `KeyFiles.missing_in`.

        Raises:
            ConfigError: the cluster would refuse a change.
        """
        self._files = files
        self.changes: Changes = compare(wanted, present)
        self._password_advice = password_advice(self.changes.users or (), present.users or {})
        self.keys: Sequence[KeyFile] = ()
        if files and wanted.users and present.users is not None:
            self.keys = files.missing_in(wanted.users, present.users, is_first=is_first)
            self.changes.lines += [f"+ key of {key.user}: {key.path}" for key in self.keys]
        self._notes: list[str] = []
        for change in self.changes.topics:
            if client and not change.is_new:
                self._notes += _check_records(client, change)
                with change.topic.errors():
                    sentences = consequences_of_settings(client, change.topic.name, change.settings)
                # They are no risks, whose text has to stay the same between a deployment's plan and its end.
                self.changes.lines += [f"! {sentence}" for sentence in sentences]

    def run(self, client: BatchClient, say: Callable[[str], None]) -> None:
        """Makes the changes. After an interruption, a new `Application` has the changes that are left."""
        for change in self.changes.topics:
            with change.topic.errors():
                _change_topic(client, change)
        for note in self._notes:
            say(note)
        for name in self.changes.mqtt_topics:
            settings: dict[str, Any] = OWN_TOPICS[name]
            client.create_topics([name], exist_ok=True, **settings)
        for queue in self.changes.queues:
            with queue.errors():
                client.declare_queue(queue.name, *queue.topics, **queue.settings)
        if self.changes.users is not None:
            client.apply_users(self.changes.users)
            for advice in self._password_advice:
                say(advice)
        for key in self.keys:
            assert self._files is not None
            if self._files.is_new(key):
                self._files.write(key)  # first, so that the cluster has no key without a file
                if key.user not in self._files.of_services:
                    say(f"wrote {key.path}; give it to {key.user} and to nobody else")
        if self.keys:
            client.add_public_keys({key.user: key.pair.public for key in self.keys})


def _check_records(client: BatchClient, change: TopicChange) -> list[str]:
    """Raises if a topic's records speak against its new schema. Returns what to say of misfits that do not."""
    schema = change.topic.schema
    if not change.changes_schema or schema is None or schema.mode == "warn":
        return []
    with change.topic.errors("schema"):
        found = client.check_schema(change.topic.name, **_arguments_of(schema))
        if found.new_misfits:
            is_protobuf = isinstance(schema, ProtobufSchema)
            other_way = "set it with `zbroker schema set --force`" if is_protobuf else "begin with `schema_mode: warn`"
            raise InvalidSchema(f"{found}; correct the schema, or {other_way}")
    return [str(found)] if found.old_misfits else []


def _arguments_of(schema: TopicSchema) -> dict[str, Any]:
    """Returns the arguments with which `Admin` makes the same schema again, apart from its mode."""
    if isinstance(schema, ProtobufSchema):
        return {"schema": schema.descriptors, "encoding": "protobuf", "message": schema.message}
    return {"schema": json.loads(schema.text), "encoding": schema.encoding}


def _change_topic(client: BatchClient, change: TopicChange) -> None:
    name, schema = change.topic.name, change.topic.schema
    settings: dict[str, Any] = dict(change.settings)
    if change.is_new:
        client.create_topic(name, **settings)
    elif settings:
        client.alter_topic(name, **settings)
    if change.changes_schema and schema:
        client.set_schema(name, **_arguments_of(schema), mode="warn" if schema.mode == "warn" else "refuse", force=True)
    elif change.changes_schema:
        client.remove_schema(name)

"""Defines the requests by which a page of the console changes the cluster, one class for each.

Each action uses a client with the key of the browser's session (`access`), so the nodes check the rights, and the
console needs no rules of its own for them. `ACTIONS` has the classes by the last part of their URL.
"""

from __future__ import annotations

import asyncio
import re
from typing import Annotated, Any, ClassVar, Literal

import msgspec

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.operations import VoterAction
from zbroker.client.aio.producer import AsyncProducer
from zbroker.errors import InvalidRequest
from zbroker.gateways.http.parameters import parse_number
from zbroker.operations.consequences.settings import consequences_of_settings
from zbroker.operations.console.client import CLIENT_ID, ConsoleClient
from zbroker.operations.console.forms import STRUCTURE_BYTES_MAX, Encoding, to_bytes
from zbroker.shared.topics import check_name, parse_settings

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
_Headers = Annotated[list[tuple[str, Encoding, str]], msgspec.Meta(max_length=1000)]
_NO_HEADERS = msgspec.Raw(b"[]")


class Action(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a POST. `name` is the topic, the group, the queue, the service or the node."""

    BODY_BYTES_MAX: ClassVar[int] = STRUCTURE_BYTES_MAX

    name: Name

    async def run(self, client: ConsoleClient) -> Any:
        """Does it, and returns what the page is told."""
        raise NotImplementedError


class CreateTopic(Action):
    settings: dict[str, Any] = {}

    async def run(self, client: ConsoleClient) -> Any:
        parse_settings(self.settings)
        return await client.create_topic(self.name, **self.settings)


class AlterTopic(Action):
    """Returns the change's consequences. If it has any, it is made only if they are `accepted`."""

    settings: dict[str, Any]
    accepted: bool = False

    async def run(self, client: ConsoleClient) -> dict[str, Any]:
        consequences = await asyncio.to_thread(self._consequences, client)
        if is_changed := self.accepted or not consequences:
            await client.alter_topic(self.name, **self.settings)
        return {"is_changed": is_changed, "consequences": consequences}

    def _consequences(self, client: ConsoleClient) -> list[str]:
        with BatchClient(client.servers, client.timeout, key=client.key, client_id=CLIENT_ID) as admin:
            admin.check_manage_right(self.name)  # before the visitor is asked to accept anything
            return consequences_of_settings(admin, self.name, self.settings)


class DeleteTopic(Action):
    typed: str

    async def run(self, client: ConsoleClient) -> None:
        if self.typed != self.name:
            raise InvalidRequest(f"nothing was deleted; type the topic's name, {self.name}")
        await client.delete_topic(self.name)


class Produce(Action):
    """Key and values are pairs of an encoding and a text."""

    BODY_BYTES_MAX: ClassVar[int] = 8 << 20

    value: tuple[Encoding, str]
    key: tuple[Encoding, str] = ("null", "")
    headers: msgspec.Raw = _NO_HEADERS
    """Triples of a name, an encoding and a text. They are decoded once it is known that they are not millions."""
    partition: str = ""

    async def run(self, client: ConsoleClient) -> Any:
        key, value = to_bytes(self.key[1], self.key[0], "key"), to_bytes(self.value[1], self.value[0], "value")
        headers = self._headers()
        partition = parse_number(self.partition, "partition") if self.partition else None
        async with AsyncProducer(
            client.servers, key=client.key, client_id=CLIENT_ID, linger_ms=0, delivery_timeout=client.timeout
        ) as producer:
            return await producer.send_and_wait(check_name(self.name), value, key, partition=partition, headers=headers)

    def _headers(self) -> list[tuple[str, bytes | None]]:
        if len(self.headers) > STRUCTURE_BYTES_MAX:
            raise InvalidRequest(f"headers: the console takes {STRUCTURE_BYTES_MAX:,} bytes of them")
        try:
            typed = msgspec.json.decode(self.headers, type=_Headers)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise InvalidRequest(f"the headers are malformed: {error}") from None
        return [(name, to_bytes(text, encoding, f"header {name}")) for name, encoding, text in typed]


class PlanReset(Action):
    """A dry run. `at` is the offset, the time in ms since the epoch, or the shift."""

    to: Literal["earliest", "latest", "offset", "time", "shift"]
    at: str = ""
    topic: str = ""

    async def run(self, client: ConsoleClient) -> Any:
        return await client.reset_group(self.name, self._target(), self.topic or None, dry_run=True)

    def _target(self) -> Any:
        if self.to in ("earliest", "latest"):
            return self.to
        if self.to == "shift":
            if not re.fullmatch(r"[-+]?[0-9]{1,18}", self.at):
                raise InvalidRequest(f"shift: found {self.at[:40]!r}, expected a whole number such as -100")
            return "shift", int(self.at)
        number = parse_number(self.at, self.to)
        return number if self.to == "offset" else ("time", number)


class ResetGroup(Action):
    """Takes only topics, partitions and offsets: "latest" would be another offset now than in the dry run."""

    BODY_BYTES_MAX: ClassVar[int] = 1 << 20

    offsets: Annotated[list[tuple[Name, str, str]], msgspec.Meta(max_length=10_000)]

    async def run(self, client: ConsoleClient) -> Any:
        wanted = {
            (topic, parse_number(part, "partition")): parse_number(at, "offset") for topic, part, at in self.offsets
        }
        for change in await client.reset_group(self.name, wanted, dry_run=True):
            if change.after != (offset := wanted[change.topic, change.partition]):
                raise InvalidRequest(
                    f"nothing was changed: {change.topic}/{change.partition} has no offset {offset}; "
                    f"the nearest is {change.after}"
                )
        return await client.reset_group(self.name, wanted)


class DeleteGroup(Action):
    async def run(self, client: ConsoleClient) -> None:
        await client.delete_group(self.name)


class Redrive(Action):
    """`jobs` are topics, partitions and offsets. Only an explicit null means all dead jobs."""

    jobs: Annotated[list[tuple[Name, str, str]], msgspec.Meta(max_length=1000)] | None

    async def run(self, client: ConsoleClient) -> int:
        return await client.redrive(self.name, self._places())

    def _places(self) -> list[tuple[str, int, int]] | None:
        if self.jobs is None:
            return None
        return [(topic, parse_number(part, "partition"), parse_number(at, "offset")) for topic, part, at in self.jobs]


class Discard(Redrive):
    async def run(self, client: ConsoleClient) -> int:
        return await client.discard(self.name, self._places())


class Drain(Action):
    undo: bool = False

    async def run(self, client: ConsoleClient) -> int:
        return await client.drain(self.name, self.undo)


class ChangeVoters(Action):
    change: VoterAction

    async def run(self, client: ConsoleClient) -> Any:
        return await client.change_voters(self.name, self.change)


class RestartService(Action):
    node: Name

    async def run(self, client: ConsoleClient) -> list[str]:
        return await client.restart_service(self.name, self.node)


class StopService(Action):
    async def run(self, client: ConsoleClient) -> None:
        await client.stop_service(self.name)


class StartService(Action):
    async def run(self, client: ConsoleClient) -> None:
        await client.start_service(self.name)


ACTIONS: dict[str, type[Action]] = {
    "create-topic": CreateTopic,
    "alter-topic": AlterTopic,
    "delete-topic": DeleteTopic,
    "produce": Produce,
    "plan-reset": PlanReset,
    "reset-group": ResetGroup,
    "delete-group": DeleteGroup,
    "redrive": Redrive,
    "discard": Discard,
    "drain": Drain,
    "restart-service": RestartService,
    "stop-service": StopService,
    "start-service": StartService,
    "change-voters": ChangeVoters,
}

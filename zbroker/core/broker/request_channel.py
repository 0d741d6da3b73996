"""Counts the clients' unanswered requests, and sends the replies.

It refuses a request with `Overloaded` if its client, or all clients together, have too many unanswered ones. `_total`
is always the sum of `in_flight`.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from zbroker.core.broker.backlog import Backlog
from zbroker.core.broker.interfaces import BrokerSettings, ClientTransport, RequestContext, Response, WaitingProducer
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import Overloaded, ZBrokerError
from zbroker.protocol.batch import Buffer
from zbroker.protocol.frames import to_error_reply
from zbroker.protocol.messages import ErrorReply, ProduceReply

ALWAYS_TAKEN = 10
"""Unanswered requests that a client may have however many the others have. The number of clients is limited too."""


class RequestChannel:
    """The unanswered requests of one node.

    Attributes:
        backlog: those whose work takes several turns.
        in_flight: how many there are, by client; clients without any are left out.
    """

    def __init__(
        self, settings: BrokerSettings, transport: ClientTransport, metadata: Callable[[], ClusterState]
    ) -> None:
        self.in_flight: dict[bytes, int] = {}
        self.backlog = Backlog()
        self._total = 0
        self._metadata = metadata
        self._settings = settings
        self._transport = transport

    def add(self, client: bytes, *, wants_reply: bool) -> None:
        """Counts a request as in flight, if it is to be answered.

        Raises:
            Overloaded: the client, or all clients together, have as many unanswered as they may.
        """
        unanswered = self.in_flight.get(client, 0)
        if unanswered >= self._settings.in_flight_max:
            raise Overloaded(f"this client has {unanswered} requests unanswered; a node takes no more at a time")
        if unanswered >= ALWAYS_TAKEN and self._total >= self._settings.in_flight_total_max:
            raise Overloaded(f"{self._total} requests are unanswered at this node")
        if wants_reply:
            self.in_flight[client] = unanswered + 1
            self._total += 1

    def release(self, to: RequestContext) -> None:
        """Stops counting a request as unanswered, because it is answered or now waits for news."""
        self._total -= 1
        if left := self.in_flight.pop(to.client) - 1:
            self.in_flight[to.client] = left

    def reply(self, to: RequestContext, response: Response, body: Buffer | None = None) -> None:
        """Answers a request that is in flight."""
        self.release(to)
        self.send(to, response, body)

    def reply_to_producers(self, producers: list[WaitingProducer], response: Response) -> None:
        """Answers producers that have waited together: with an error, or each with its offset in a `ProduceReply`."""
        if type(response) is not ProduceReply:
            for producer in producers:
                self.reply(producer.to, response)
            return
        for producer in producers:
            to = producer.to
            self.release(to)
            reply = replace(response, id=to.id, base_offset=producer.base_offset)
            if to.screen is None:
                self._transport.reply(to, reply)
            else:
                self.send(to, reply)

    def send(self, to: RequestContext, response: Response, body: Buffer | None = None) -> None:
        """Answers a request that is not in flight: one that was never counted, or is held."""
        if to.screen is not None:
            response = to.screen(response)
            body = None if isinstance(response, ZBrokerError) else body
        message = self._error_reply(response, to.id) if isinstance(response, ZBrokerError) else response
        message.id = to.id
        self._transport.reply(to, message, body)

    def _error_reply(self, error: ZBrokerError, number: int) -> ErrorReply:
        """An error that names a leader gives its address too, so that a simple client needs no metadata."""
        reply, name = to_error_reply(error, number), error.details.get("leader")
        leader = self._metadata().nodes.get(name) if isinstance(name, str) else None
        if leader is not None:
            host, port = leader.client_address
            reply.details = {**reply.details, "host": host, "port": port}
        return reply

"""Registers this node's incarnation in the metadata, and renews its disk's token.

A node may lead and follow partitions only while the metadata show its incarnation as *up*. So it registers with the
controller after each start, and again if the controller has *fenced* it, which means that it was taken for dead. When
it stops, it deregisters.

Each of these requests carries a new *token* of the disk, which the node saves first, and the metadata then record. In a
cluster of several nodes, the token is also renewed regularly. So a data folder that was restored from an older copy has
an outdated token, and is refused (`rollback_protection`, `node_identity`).

========== ============================================ ========== ===================================================
state      on                                           next       effect
========== ============================================ ========== ===================================================
absent     the metadata have a cluster, and not this    registering a new token is saved, then proposed in the request
           incarnation as up
registering it is committed                              registered
registering the disk does not continue what is committed failed     the node stops
registered it is fenced: it was silent for too long     absent
registered `RENEWAL_INTERVAL_MS` have passed            registered a new token is saved, then proposed
any        a peer has a token of this disk that the     failed     the node stops
           disk lacks
any        the same, and this node votes alone          absent     the metadata go on from what it has, each partition
                                                                   from its longest log (`quorum_loss`); then a token
                                                                   beyond the peer's is saved, with which peers take it
========== ============================================ ========== ===================================================
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.core.broker.cluster.controller_channel import ControllerChannel, OnResult
from zbroker.core.broker.cluster.controller_service import ControllerResult
from zbroker.core.broker.cluster.node_identity import NodeIdentity
from zbroker.core.broker.interfaces import BrokerSettings, ReportEvent
from zbroker.core.log.storage import Completion
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.rollback_protection import (
    RENEWAL_INTERVAL_MS,
    LoadDiskTokens,
    rollback_error,
    stands_for_later,
)
from zbroker.protocol.features import MIN_LEVEL
from zbroker.protocol.peer_messages import ControlledShutdown, RegisterNode, RenewDiskToken


class NodeRegistration:
    """The registration of this node. See the module for its states.

    Attributes:
        had_clean_shutdown: the previous shutdown was clean: all that was written then is on disk.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        quorum: MetadataQuorum,
        identity: NodeIdentity,
        controller_channel: ControllerChannel,
        *,
        handshake_all: Callable[[], None],
        report: ReportEvent,
    ) -> None:
        """
        Args:
            handshake_all: sends all peers a new handshake.
        """
        self.had_clean_shutdown = False
        self._settings = settings
        self._quorum = quorum
        self._identity = identity
        self._controller_channel = controller_channel
        self._handshake_all = handshake_all
        self._report = report
        self._was_registered = False
        self._is_renewing_token = False
        self._is_recovering_quorum = False
        self._next_renewal = self._now = 0
        self._deregistration: tuple[int, OnResult] | None = None
        """The deadline and the callback of a deregistration that waits for its token to be saved."""

    # Time and metadata ---

    def on_event(self, completion: Completion, now: int) -> None:
        """The disk's tokens are read, or saved."""
        self._now = now
        self._identity.disk_tokens.on_event(completion)
        if self._identity.disk_tokens.has_listeners:
            self._handshake_all()  # the controller accepts only a token that it has seen in a handshake
            self._identity.disk_tokens.notify()
        if isinstance(completion.request, LoadDiskTokens):
            self.had_clean_shutdown = self._identity.tokens[-1:] == (self._settings.clean_shutdown_token,)
        if self._identity.disk_tokens.error is not None:
            self._identity.error = self._identity.disk_tokens.error

    def on_tick(self, now: int) -> None:
        """About every 100 ms."""
        self._now = now
        self._identity.disk_tokens.on_tick()
        if self._deregistration is not None and now >= self._deregistration[0]:
            self._on_deregistered(ControllerResult(0))

    def register_or_renew(self, now: int) -> None:
        """Registers this incarnation if needed, and renews the disk's token."""
        self._now = now
        settings, metadata = self._settings, self._quorum.cluster_state
        replaced = metadata.voters.get(settings.node, settings.disk_id) != settings.disk_id
        if self._is_renewing_token or metadata.cluster_id is None or replaced:
            return
        if self._identity.missing_token and self._identity.is_only_voter(settings.node):
            self._recover_from_copy()
        elif metadata.feature_level < MIN_LEVEL:
            return  # the controller is about to raise the level, and no log may be opened before that
        elif not self._identity.is_current:
            self._register()
        elif now >= self._next_renewal and len(metadata.nodes) > 1:
            self._renew()

    def _recover_from_copy(self) -> None:
        """Lets an only voter go on from a rolled-back disk, as after a quorum loss.

        No other node knows what was decided since the copy was made, so those decisions are lost. Each partition goes
        on from its longest log.
        """
        known = self._quorum.cluster_state.disk_tokens.get(self._settings.disk_id, 0)
        if not self._is_recovering_quorum:
            self._is_recovering_quorum = True
            self._quorum.recover_from_quorum_loss((), self._now)  # it votes alone
        elif self._quorum.is_controller and stands_for_later(known):
            self._is_renewing_token = True
            self._identity.disk_tokens.renew(known, self._on_recovered, newer_than=self._identity.missing_token)

    def _on_recovered(self, _: list[int]) -> None:
        self._is_renewing_token = self._is_recovering_quorum = False
        self._identity.missing_token = 0

    def _register(self) -> None:
        settings, metadata = self._settings, self._quorum.cluster_state
        if self._was_registered and settings.node in metadata.nodes:
            self._report("fenced", reason=metadata.fenced.get(settings.node, ""))
        clean = self.had_clean_shutdown and not self._was_registered

        request = RegisterNode(
            disk_id=settings.disk_id, incarnation=settings.incarnation, disk_tokens=[],
            host=settings.host, port=settings.port, rack=settings.rack,
            advertised=settings.advertised, cluster_settings=dict(settings.file), was_clean_stop=clean,
            feature_level=settings.feature_level, kafka=settings.kafka,
        )  # fmt: skip
        self._ask_with_new_token(request, self._on_registered)

    def _ask_with_new_token(
        self,
        request: RegisterNode | RenewDiskToken | ControlledShutdown,
        on_result: OnResult,
        timeout: int | None = None,
    ) -> None:
        """Saves a new token of this disk; the request that then goes to the controller has it."""
        self._is_renewing_token = True
        self._next_renewal = self._now + RENEWAL_INTERVAL_MS

        def saved(tokens: list[int]) -> None:
            request.disk_tokens = tokens
            self._controller_channel.ask(request, on_result, self._now, timeout=timeout)

        self._identity.disk_tokens.renew(self._quorum.cluster_state.disk_tokens.get(self._settings.disk_id), saved)

    def _on_registered(self, answer: ControllerResult) -> None:
        self._is_renewing_token = False
        error = answer.error
        if error is None:
            self._was_registered = True
        elif isinstance(known := error.details.get("token"), int):
            self._identity.error = rollback_error(self._settings.node, self._identity.tokens, known)
        else:
            self._identity.error = error

    def _renew(self) -> None:
        settings = self._settings
        request = RenewDiskToken(disk_id=settings.disk_id, incarnation=settings.incarnation, disk_tokens=[])
        self._ask_with_new_token(request, self._on_renewed, timeout=RENEWAL_INTERVAL_MS)

    def _on_renewed(self, _: ControllerResult) -> None:
        """Ends a renewal, whatever its outcome. A failed one is made up for by the next."""
        self._is_renewing_token = False

    # The end ---

    def deregister(self, done: OnResult, now: int, timeout: int) -> None:
        """Tells the controller that this node has stopped. A new disk token makes all earlier copies outdated.

        Args:
            timeout: ms after which `done` is called, whatever the outcome.
        """
        self._now = now
        self._deregistration = (now + timeout, done)
        leave = ControlledShutdown(incarnation=self._settings.incarnation, stopped=True)
        self._ask_with_new_token(leave, self._on_deregistered, timeout)

    def _on_deregistered(self, answer: ControllerResult) -> None:
        if self._deregistration is not None:
            _, done = self._deregistration
            self._deregistration = None
            done(answer)

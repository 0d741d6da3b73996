"""Rebalances a cluster and removes nodes, as operations of the admin client (see `operations`).

The client plans the moves of replicas. It first takes a *survey*: the metadata, and each living node's free space and
partition sizes. `move_plans` computes the moves from that. They are sent to the controller, which carries them out
without the client. No plan is made while a living node's sizes are missing, since it could fill a disk.
"""

from __future__ import annotations

from msgspec.structs import replace

from zbroker.client.admin import move_plans, service_operations
from zbroker.client.admin.move_plans import Survey
from zbroker.client.admin.operations import ask, new_request_id, optional_request, send_all
from zbroker.client.network.request_size import split_list
from zbroker.client.records import MovePlan, MoveProgress
from zbroker.errors import InvalidRequest, NotReady
from zbroker.protocol import messages

ATTEMPTS = 10
PAUSE_S = 0.3
STATUS_TIMEOUT_S = 3.0
"""Seconds that a node has to list its logs, on a link that moves may fill."""


async def rebalance(dry_run: bool) -> MovePlan:
    """See `Admin.rebalance`."""
    survey = await _complete_survey(None)
    planned = move_plans.plan_moves(survey, None)
    if planned and not dry_run:
        await _start(planned, None)
    return replace(move_plans.describe_plan(survey, planned), short_of_space=move_plans.short_of_space(survey, planned))


async def remove_node(node: str, dry_run: bool) -> MovePlan:
    """See `Admin.remove_node`."""
    if not isinstance(node, str):
        raise InvalidRequest(f"node is a node's name, not {node!r}")
    copies = await service_operations.services()
    survey = await _complete_survey(node)
    planned = move_plans.plan_moves(survey, node)
    if not dry_run:
        await _start(planned, node)
    return replace(
        move_plans.describe_plan(survey, planned),
        services=move_plans.sole_services(survey, copies, node),
        mqtt_addresses=move_plans.sole_mqtt_addresses(survey, node),
    )


async def moves() -> MoveProgress:
    """See `Admin.moves`."""
    survey = await _survey(None)
    return move_plans.describe_progress(survey)


async def cancel_moves(node: str | None) -> None:
    """See `Admin.cancel_moves`."""
    survey = await _survey(None)
    progress = move_plans.describe_progress(survey)
    names = sorted(survey.nodes)
    if node is not None and node not in names:
        raise InvalidRequest(f"there is no node {node!r}; the cluster has {', '.join(names)}")
    if progress.partitions if node is None else node in progress.leaving:
        await ask(messages.CancelMoves(node=node, request_id=new_request_id()), messages.CancelMovesReply)


async def _start(planned: list[messages.Move], remove: str | None) -> None:
    """Sends a plan, in several requests if it is large.

    The plan's first part is sent last, together with the node to remove. The removal may lower the number of replicas
    of the internal topics, and is refused while a partition without a move would stay on the node.
    """
    first, *others = list(split_list(planned)) or [[]]
    for part in others:
        await ask(messages.StartMoves(moves=part, request_id=new_request_id()), messages.StartMovesReply)
    last = messages.StartMoves(moves=first, remove=remove, request_id=new_request_id())
    await ask(last, messages.StartMovesReply)


async def _complete_survey(remove: str | None) -> Survey:
    """Returns a survey with all sizes, without which a plan could fill a disk."""
    for attempt in range(ATTEMPTS):
        survey = await _survey(remove, PAUSE_S if attempt else 0)
        silent = survey.unmeasured_nodes()
        if not silent:
            return survey
    raise NotReady(
        f"the sizes of the partitions on {', '.join(silent)} are unknown, so nothing was planned; see `zbroker cluster "
        "status`, and try again"
    )


async def _survey(remove: str | None, delay: float = 0) -> Survey:
    reply = await ask(messages.ValidateMoves(remove=remove), messages.ValidateMovesReply, delay=delay)
    metadata = await _metadata_from(reply.metadata_offset)
    status = messages.Status(include_sizes=True, include_logs=True)
    requests = [optional_request(replace(status), node) for node in metadata.nodes if node.alive]
    outcomes = await send_all(replace(request, timeout=STATUS_TIMEOUT_S) for request in requests)
    statuses = {each.node: each for each in outcomes if isinstance(each, messages.StatusReply)}
    return Survey(metadata, statuses, reply.voters, reply.mqtt)


async def _metadata_from(offset: int) -> messages.MetadataReply:
    """Returns metadata that are at least so new. In older metadata, a move that has just begun would seem finished."""
    for attempt in range(ATTEMPTS):
        request = messages.Metadata(include_internal=True)
        reply = await ask(request, messages.MetadataReply, delay=PAUSE_S if attempt else 0)
        if reply.metadata_offset >= offset:
            return reply
    raise NotReady("the node that answers is behind the controller; see `zbroker cluster status`, and try again")

"""Turns a request to stop or start a service into a metadata record, which all nodes follow, also after a restart."""

from __future__ import annotations

from zbroker.core.metadata.records import MetadataRecord, ServiceStopped
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidRequest
from zbroker.protocol.messages import StartService, StopService


def stop_or_start(state: ClusterState, _node: str, request: StopService | StartService) -> list[MetadataRecord]:
    """Returns the record of the change, if it is a change. Only the nodes' files know which services exist."""
    if not request.name:
        raise InvalidRequest("the request needs the name of a service")
    stopped = isinstance(request, StopService)
    if stopped == (request.name in state.stopped_services):
        return []
    return [ServiceStopped(request.name, stopped)]

"""Stopping and starting services with the admin client."""

import pytest

from zbroker.client.admin import service_operations
from zbroker.errors import RequestTimedOut, WaitTimedOut
from zbroker.protocol import messages


def described(node, stop=""):
    copy = messages.ServiceCopy(name="a", state="standby", stop=stop)
    return messages.DescribeServicesReply(node=node, services=[copy])


def stored_stop(wait):
    """Returns the operation at its first question about the copies' end."""
    operation = service_operations.stop_service("a", wait)
    next(operation)
    nodes = [messages.Node(name=name, host="127.0.0.1", port=1) for name in ("n1", "n2")]
    operation.send([messages.MetadataReply(nodes=nodes)])
    operation.send([described("n1"), described("n2")])
    operation.send([messages.StopServiceReply()])
    return operation


def test_a_stop_returns_when_the_last_copy_has_ended():
    operation = stored_stop(600)
    operation.send([described("n1", "stopped"), described("n2", "stopping")])
    with pytest.raises(StopIteration):
        operation.send([RequestTimedOut("silent"), described("n2", "stopped")])


@pytest.mark.parametrize(
    ("outcome", "reason"),
    [
        (RequestTimedOut("silent"), "does not answer"),
        (described("n2", "stopping"), "still waits"),
        (described("n2"), "does not know of the stop"),
    ],
)
def test_a_stop_names_the_nodes_that_have_not_confirmed_it(outcome, reason):
    with pytest.raises(WaitTimedOut, match=f"is stored, but n2 {reason}") as raised:
        stored_stop(0).send([described("n1", "stopped"), outcome])
    assert raised.value.details["nodes"] == ["n2"]

"""A view as the cluster knows it."""

from support.patience import PATIENCE

from zbroker.client.admin.batch_client import BatchClient
from zbroker.data.views.definition import Definition, encode_note
from zbroker.protocol.messages import GroupOffset


def store_view(servers, admin, name, source):
    """Leaves in the cluster what the worker of a view does, without the cost of one."""
    admin.create_topic(name, cleanup="compact")
    note = encode_note(Definition(f"select count(*) from {source}"), 1, 0)
    offset = GroupOffset(topic=source, topic_id=admin.describe_topic(source).id, offset=0, metadata=note)
    with BatchClient(servers, PATIENCE) as client:
        client.commit(name, [offset])

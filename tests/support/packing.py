"""Records that real nodes pack."""

from support.patience import PATIENCE
from zbroker import Consumer, Producer


def send_readings(servers, topic, count, padding=100):
    """Sends records with keys of their own, each in its own batch. Returns their values."""
    values = [b"%06d" % number + b" " * padding for number in range(count)]
    with Producer(servers) as producer:
        for value in values:
            producer.send(topic, value, key=value[:6]).result(PATIENCE)
    return values


def read_values(servers, topic):
    with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
        return [record.value for record in consumer]


def packed_files(node):
    return sorted(node.data.glob("topics/*/*/*.pack"))


def is_all_packed(node):
    """Returns whether only the active segment of the node's only packed partition is plain."""
    packed = packed_files(node)
    return bool(packed) and len(list(packed[0].parent.glob("*.log"))) == 1

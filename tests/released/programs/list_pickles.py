"""Prints pickles of whichever release runs it, a line each: the object's name, and its pickle in hexadecimal.

A pickle names the module of each class and function in it. The old names of the modules are therefore meant here.
"""

import pickle

from samples import sample

import zbroker
from zbroker import config, queue_settings, topics, units
from zbroker.security.keys import read_key
from zbroker.views.definition import Definition

NODE = "{node: a, data: /d, cluster: {name: c, nodes: {a: {address: 'localhost:7'}}}}"


def objects():
    return {
        "Record": zbroker.Record("orders", 0, 7, 1_767_225_600_000, b"key", b"value", ()),
        "TopicPartition": zbroker.TopicPartition("orders", 0),
        "User": sample(zbroker.User),
        "UnknownTopic": zbroker.UnknownTopic("there is no topic orders"),
        "NodeConfig": config.loads(NODE).cluster.nodes[0],
        "TopicSettings": topics.TopicSettings(),
        "QueueSettings": queue_settings.QueueSettings(),
        "Address": units.parse_address("localhost:7"),
        "Definition": Definition("select 1"),
        "query": zbroker.query,
        "to_pandas": zbroker.to_pandas,
        "read_key": read_key,
    }


if __name__ == "__main__":
    for name, value in objects().items():
        print(name, pickle.dumps(value).hex())

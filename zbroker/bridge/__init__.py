"""Bridges between topics and the world outside: plain ZeroMQ sockets, other clusters, MQTT and SQL databases.

A bridge is a client. A `Source` brings messages in, and a `TopicWriter` stores them. A `TopicReader` takes records out,
and a `Sink` delivers them. `endpoint` has the two interfaces, and `run` puts a bridge together.
"""

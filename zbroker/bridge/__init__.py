"""Bridges between topics and the world outside: ZeroMQ sockets, other clusters, MQTT, SQL and Parquet files.

A bridge is a client. A `Source` brings messages in, and a `TopicWriter` stores them. A `TopicReader` takes records out,
and a `Sink` delivers them. `source` and `endpoint` have the interfaces, and `run` puts a bridge together.
Sinks that keep their own positions (`sql.positions`, `copy.positions`) verify them through `resuming`.

Each kind of bridge has a folder, and the modules beside the folders are what the kinds share.
"""

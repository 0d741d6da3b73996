"""Bridges between topics and the world outside: ZeroMQ sockets, other clusters, MQTT, SQL and Parquet files.

A bridge is a client. A `Source` brings messages in, and a `TopicWriter` stores them: see `inbound`. A `TopicReader`
takes records out (`outbound`), and a `Sink` (`endpoint`) delivers them. `run` puts a bridge together. Sinks that keep
their own positions (`sql.positions`, `copy.positions`) verify them through `outbound.resuming`.

Each kind of bridge has a folder: `copy`, `mqtt`, `parquet`, `sql` and `zeromq`. The kinds share everything else.
"""

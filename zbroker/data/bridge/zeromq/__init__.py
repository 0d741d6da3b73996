"""The sources and sinks on plain ZeroMQ sockets."""

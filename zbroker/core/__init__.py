"""What a node decides: logs, replication, metadata and coordinators. Nothing here does I/O; `node` does."""

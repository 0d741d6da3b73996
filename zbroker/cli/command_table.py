"""The commands of `zbroker`, as its help lists them.

Importing all commands would make `zbroker --help` slow. So the table repeats the first sentence of each
command's help, and a test compares the two.
"""

from __future__ import annotations

SECTIONS = {
    "Try it": (
        ("dev", "commands.node", "Run a broker to try things out, until Ctrl-C."),
        ("console", "commands.console", "Show the cluster live in a browser."),
        ("completion", "root", "Write a completion script for your shell."),
    ),
    "Records": (
        ("topic", "commands.topic", "Create, list, describe, change, move and delete topics, and erase records."),
        ("schema", "commands.schema", "Validate a topic's values against a JSON Schema, or decode them as Protobuf."),
        ("produce", "commands.produce", "Send standard input to a topic, one record per line."),
        ("consume", "commands.consume", "Write a topic's records to standard output."),
        ("query", "commands.query", "Run SQL over topics and their archive."),
        ("table", "commands.table", "Read and write a compacted topic by key."),
        ("outbox", "commands.outbox", "Show what waits in a producer's outbox."),
    ),
    "Programs": (
        ("app", "commands.app", "Run, show, reset and delete stream apps."),
        ("view", "commands.view", "Keep a topic equal to the result of a query."),
        ("work", "commands.work", "Run a command for each job of a queue."),
        ("bridge", "commands.bridge", "Connect a topic to sockets, a cluster, MQTT, SQL or Parquet."),
        ("group", "commands.group", "List, describe, reset and delete consumer groups."),
        ("queue", "commands.queue", "Manage work queues and their dead jobs."),
        ("transaction", "commands.transaction", "List, describe and abort transactions."),
    ),
    "Servers": (
        ("run", "commands.node", "Run a node."),
        ("web", "commands.web", "Serve records over HTTP, until Ctrl-C."),
        ("sql", "commands.sql", "Answer SQL from Grafana and psql, until Ctrl-C."),
        ("mqtt", "commands.mqtt", "Set up the MQTT server, and show or delete its sessions."),
        ("kafka", "commands.kafka", "Serve Kafka clients and tools, until Ctrl-C."),
        ("plain", "commands.plain", "Serve the plain port on this machine, until Ctrl-C."),
    ),
    "Operations": (
        ("cluster", "commands.cluster", "Set up a cluster, show its state, and manage its nodes."),
        ("config", "commands.config", "Write and check a node's configuration."),
        ("apply", "commands.apply", "Make topics, queues and users match a file."),
        ("service", "commands.service", "List, describe, stop, start and restart services."),
        ("notify", "commands.notify", "Report problems by mail, chat or phone, until Ctrl-C."),
        ("key", "commands.key", "Create and rotate the cluster's key."),
        ("user", "commands.user", "Manage users, their keys, passwords and rights."),
        ("backup", "commands.backup", "Back up a running cluster to a folder."),
        ("restore", "commands.backup", "Restore a backup to a new cluster."),
        ("log", "commands.log", "Show and verify logs on disk, without a node."),
    ),
}
"""Under each heading, each command's name, module and summary. Its function has the command's name."""

COMMANDS = {name: f"zbroker.cli.{module}" for rows in SECTIONS.values() for name, module, _ in rows}
"""Each command's module."""

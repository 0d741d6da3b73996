"""The node's log on standard error: one line per event, as text for people or as JSON.

The broker reports events by name, with their facts. `EVENTS` has the level and the sentence of each. Facts may
be a client's text, so both formats escape control characters.
"""

from __future__ import annotations

import json
import logging
import string
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Literal

from zbroker.base.text import CONTROL, escape_text, format_count, quote_word
from zbroker.node.monitoring import stderr_writer

LogFormat = Literal["human", "json"]

LOGGER = logging.getLogger("zbroker")

EVENTS: dict[str, tuple[int, str]] = {
    "starting": (
        logging.INFO,
        "zbroker {version}: starting node {node} of cluster {cluster}, data in {data} ({contents})",
    ),
    "for_development": (
        logging.INFO,
        "on Windows, a node is only for development: it serves this machine alone, and a power cut may lose its data",
    ),
    "migration_began": (
        logging.INFO,
        "migrating {data} from the first release's format: {logs} logs, {bytes} bytes",
    ),
    "migration_progress": (logging.INFO, "migrating {data}: {percent} % done"),
    "migration_set_aside": (
        logging.WARNING,
        "{folder}: {bytes} bytes were torn by a crash or are damaged; they are kept in its files *.unread",
    ),
    "migrated": (logging.INFO, "migrated {data}; the first release cannot use it any more"),
    "serving": (
        logging.INFO,
        "node {node} is serving on {address}: {topics:#topic}, {partitions:#partition} here",
    ),
    "address_doubt": (logging.WARNING, "{doubt}"),
    "waiting": (logging.INFO, "waiting for {waiting_for}"),
    "controller": (logging.INFO, "node {node} is the controller now (epoch {epoch})"),
    "node_fenced": (
        logging.WARNING,
        "{peer} is fenced ({reason}): other nodes lead its partitions",
    ),
    "voter_added": (
        logging.INFO,
        "{voter} was added to the voters, as all nodes' files say (like `zbroker cluster add-voter {voter}`): {voters}",
    ),
    "node_forgotten": (
        logging.INFO,
        "{peer} was removed from the cluster, by command or because it is down and no node's file names it",
    ),
    "recovery_began": (
        logging.WARNING,
        "partition {partition} of topic {topic} waits for {waiting_for:list}: all replicas crashed (epoch {epoch})",
    ),
    "leader_unverified": (
        logging.INFO,
        "{leader} leads partition {partition} of topic {topic}; not all in-sync replicas' logs could be compared",
    ),
    "leader_recovered": (
        logging.WARNING,
        "{leader} leads partition {partition} of topic {topic} up to {end}; records from {lost_from} on may be lost",
    ),
    "loss_accepted": (
        logging.WARNING,
        "a loss was accepted: {leader} leads partition {partition} of topic {topic} with its own log (epoch {epoch})",
    ),
    "voters_given_up": (
        logging.WARNING,
        "given up for good, by `zbroker cluster accept-loss`: {lost}; the cluster goes on with {voters}",
    ),
    "finding": (logging.WARNING, "{sentence}{remedy}"),
    "finding_over": (logging.INFO, "solved: {sentence}"),
    "can_lose": (logging.INFO, "the cluster can lose {number} now: {because}"),
    "fenced": (
        logging.WARNING,
        "this node was fenced ({reason}) and leads no partitions; it registers again",
    ),
    "set_aside": (
        logging.WARNING,
        "the metadata no longer have {partition} on this node; its files are left in {folder}",
    ),
    "stopping": (logging.INFO, "stopping in order ({signal}); a second signal stops at once"),
    "signal_ignored": (
        logging.INFO,
        "{signal} is ignored; restart the node to apply changes of its configuration",
    ),
    "lines_lost": (
        logging.WARNING,
        "{lines} lines are missing here, because standard error was not read in time",
    ),
    "stopped": (logging.INFO, "stopped: everything is on disk"),
    "systemd_not_told": (
        logging.WARNING,
        (
            "systemd was not told that the node has started or reloaded ({error}); if systemd stops the node, remove "
            "Type=notify from the unit"
        ),
    ),
    "stop_not_noted": (
        logging.WARNING,
        "{error}; the next start will check the logs as after a crash",
    ),
    "stop_timed_out": (
        logging.ERROR,
        "stopped with unfinished writes: the disk has not answered for {seconds} s",
    ),
    "failed": (logging.CRITICAL, "the node must stop: {error}"),
    "damage_found": (
        logging.ERROR,
        "{partition} is damaged: offsets {ranges:ranges} cannot be read, all others can",
    ),
    "torn_tail_cut": (
        logging.WARNING,
        "{partition}: cut off {bytes} bytes of a write that a crash had interrupted",
    ),
    "log_scanned": (
        logging.INFO,
        "{partition} was not closed in order: {bytes} bytes after its last checkpoint were checked",
    ),
    "coordinating": (logging.INFO, "this node now coordinates {groups:#group} of {partition}"),
    "coordinating_queues": (logging.INFO, "this node now coordinates {queues:#queue} of {partition}"),
    "queue_worker_out": (logging.WARNING, "queue {queue}: worker {client} {reason}, which fails {jobs:#job}"),
    "queue_jobs_lost": (
        logging.WARNING,
        "queue {queue} has lost {jobs:#job} of partition {partition} of topic {topic}: {reason}",
    ),
    "transaction_timed_out": (logging.WARNING, "transaction {transactional_id} is aborted: it timed out after {age}"),
    "transaction_aborted": (logging.WARNING, "transaction {transactional_id} is aborted by an operator after {age}"),
    "transaction_unchecked": (
        logging.WARNING,
        "transaction {transactional_id} is committed after a crash; if disk images were put back, it may lack records",
    ),
    "transaction_lost": (
        logging.ERROR,
        "{place}: producer {producer_id}'s transaction is unknown, so aborted here; it may be committed elsewhere",
    ),
    "queue_went_back": (
        logging.WARNING,
        "queue {queue} goes back from offset {before} to {offset}: partition {partition} of topic {topic} lost records",
    ),
    "group_assigned": (
        logging.INFO,
        "group {group}: {partitions:#partition} for {members:#member} (epoch {epoch}, {assignor})",
    ),
    "group_member_out": (
        logging.WARNING,
        "group {group}: {client} was removed ({reason}), which leaves {members:#member}",
    ),
    "group_abandoned": (
        logging.WARNING,
        "group {group} has had no members for {minutes} minutes, since {client} fell silent; check that program",
    ),
    "group_forgotten": (
        logging.INFO,
        "group {group} was deleted, with {offsets:#offset}: it was unused, and had no offsets or had to make room",
    ),
    "records_deleted": (
        logging.INFO,
        "partition {partition} of topic {topic}: deleted {records:#record} below offset {before} ({reason})",
    ),
    "compacted": (
        logging.INFO,
        "{partition}: compacted up to offset {point}, removed {removed:#record}, from {read} to {written} bytes",
    ),
    "packing_delayed": (logging.WARNING, "{partition}: a segment stays unpacked until a later try: {reason}"),
    "pack_process_failed": (
        logging.WARNING,
        (
            "the process that packs segments has failed ({reason}); the node packs them itself, which slows writers. "
            "If zbroker was upgraded, restart the node"
        ),
    ),
    "disk_stalled": (
        logging.ERROR,
        "the disk of {data} has not finished a write for {seconds} s: other nodes lead its partitions if they can",
    ),
    "metadata_refused": (
        logging.ERROR,
        "this node cannot write the cluster's metadata: other nodes lead its partitions if they can ({error})",
    ),
    "disk_answers": (logging.WARNING, "the disk accepts writes again, and this node catches up"),
    "append_failed": (logging.ERROR, "{partition} accepts no records for now: {error}"),
    "storage_request_failed": (logging.ERROR, "{folder}: {error}"),
    "memory_exceeded": (
        logging.ERROR,
        "connections use {held} MiB, more than {allowed} MiB: all were closed, and clients reconnect",
    ),
    "connection_ended": (
        logging.ERROR,
        "a connection from {address} was closed: it had sent {received} MiB, and memory ran out (limits: memory)",
    ),
    "request_too_large": (
        logging.WARNING,
        "the plain port closed a connection from {peer}: its request was far larger than {limit} bytes (limits: frame)",
    ),
    "descriptors_gone": (
        logging.ERROR,
        "{connections} connections use all file descriptors: {ended} from {addresses} were closed; raise `ulimit -n`",
    ),
    "few_descriptors": (
        logging.WARNING,
        "{limit} file descriptors are enough for {possible} clients, not for {clients}; raise `ulimit -n`",
    ),
    "refused": (
        logging.WARNING,
        "refused a connection from {peer}: its key {key}… is unknown, removed, or not for that port",
    ),
    "forbidden": (logging.WARNING, "forbidden: user {user} sent {request} for {object!r} without the right"),
    "changed": (logging.INFO, "changed: user {user} sent {request} for {object!r} ({outcome})"),
    "strangers_closed": (
        logging.WARNING,
        "closed {connections} connections, such as from {peer}, that sent much data in place of a handshake",
    ),
    "wrong_socket": (
        logging.WARNING,
        "{peer} connects to port {port} {fault}: nothing that it sends is stored (see docs/reference/protocol.md)",
    ),
    "plain_stranger": (
        logging.WARNING,
        "{peer} connects to the plain port {port} {fault}: it gets no answer (see Keys in docs/reference/plain.md)",
    ),
    "subscriber_closed": (
        logging.WARNING,
        "closed a subscriber at {peer}: {reason}; it can still fetch (see docs/reference/limits.md)",
    ),
    "key_exposed": (logging.WARNING, "every user of this machine can read {file}; run `chmod 600 {file!q}`"),
    "gateway_failed": (logging.ERROR, "the {gateway} {reason}, and is started again"),
    "mqtt_serving": (logging.INFO, "the MQTT server accepts clients on {listen}"),
    "mqtt_paused": (logging.INFO, "the MQTT server accepts no clients for now"),
    "service_started": (logging.INFO, "service {service} is started as process {pid}"),
    "service_output": (logging.INFO, "[{service}] {line}"),
    "service_lines_dropped": (logging.WARNING, "service {service} writes too much: the log lacks {lines:#line} of it"),
    "service_ended": (logging.WARNING, "service {service} {how}"),
    "service_finished": (logging.INFO, "service {service} has finished its scheduled run"),
    "service_stopped": (logging.INFO, "service {service} is stopped"),
    "service_killed": (logging.WARNING, "service {service} was killed: it had not ended within its stop_timeout"),
    "service_not_started": (logging.ERROR, "service {service} could not be started: {reason}"),
    "service_runs_unknown": (logging.WARNING, "{file}: {error}; a scheduled run may be missed or repeated"),
    "service_file_exposed": (
        logging.WARNING,
        "other users may write {file}, and so run commands as this node's user; run `chmod go-w {file!q}`",
    ),
    "services_reloaded": (logging.INFO, "reloaded `services:`, with {services:#service}"),
    "restart_needed": (logging.WARNING, "restart the node to apply the changes of {settings:list}"),
    "services_not_reloaded": (logging.ERROR, "nothing was reloaded: {error}"),
    "http": (logging.INFO, "metrics and health on http://{address}"),
    "http_host_refused": (
        logging.WARNING,
        "HTTP requests to {host} are refused: add the name to `http_hosts` if it is this node's",
    ),
}
"""The level and the sentence of each event. The names in braces are the event's facts.

`!q` quotes a fact for a shell, and `:#noun` adds what a number counts. `:list` joins names, and `:ranges` writes
half-open ranges of offsets with their first and last offset, as errors and findings do.
"""


class _Sentences(string.Formatter):
    def convert_field(self, value: Any, conversion: str | None) -> Any:
        return quote_word(str(value)) if conversion == "q" else super().convert_field(value, conversion)

    def format_field(self, value: Any, format_spec: str) -> Any:
        if format_spec.startswith("#"):
            return format_count(value, format_spec[1:])
        if format_spec == "list":
            return ", ".join(value)
        if format_spec == "ranges":
            return ", ".join(f"{first} to {behind - 1}" for first, behind in value)
        return super().format_field(value, format_spec)


def _fill(sentence: str, facts: dict[str, Any]) -> str:
    return _Sentences().vformat(sentence, (), facts)


class _Human(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created).astimezone().strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
        return f"{when} {record.levelname.lower():8} {escape_text(record.getMessage())}"


class _Json(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        event = getattr(record, "event", record.name)
        facts: dict[str, Any] = getattr(record, "facts", {})
        line = {
            "time": when,
            "level": record.levelname.lower(),
            "event": event,
            "message": record.getMessage(),
        }
        text = json.dumps({**line, **facts}, default=str, ensure_ascii=False)
        # JSON escapes only C0: a terminal acts on C1 too, and some readers split lines at U+2028.
        return CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def configure(log_format: LogFormat, level: str) -> None:
    """Sends the log to standard error, in this format and from this level on."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Json() if log_format == "json" else _Human())
    LOGGER.handlers[:] = [handler]
    LOGGER.setLevel(level.upper())
    LOGGER.propagate = False
    writer = stderr_writer.current()
    if writer is not None:
        writer.format_lost = lambda lines: handler.format(_record("lines_lost", {"lines": lines}))


def _record(event: str, facts: dict[str, Any]) -> logging.LogRecord:
    level, sentence = EVENTS[event]
    extra = {"event": event, "facts": facts}
    return LOGGER.makeRecord(LOGGER.name, level, "", 0, _fill(sentence, facts), (), None, extra=extra)


def reporter(**common: Any) -> Callable[..., None]:
    """A `ReportEvent` for the broker that writes to the log. Every event gets the `common` facts too.

    An event with `is_expected` is ordinary, or follows from what the log has said already, so it is only information.
    """

    def report(event: str, /, **facts: Any) -> None:
        level, sentence = EVENTS.get(event, (logging.INFO, event))
        if facts.pop("is_expected", False):
            level = logging.INFO
        every = {**common, **facts}
        LOGGER.log(level, "%s", _fill(sentence, every), extra={"event": event, "facts": facts})

    return report

"""Translates between Kafka's topic configs and zbroker's topic settings. The node and the gateway share this. Pure.

Kafka's tools set configs such as `retention.ms`, and expect to read the same values back. But only a topic's settings
decide what zbroker does, and a config is mapped to the nearest value of its setting, if it has one. So a topic also
stores, as its `kafka_configs`, what a Kafka client has set and the settings cannot show: a value that equals the
default, a value beyond zbroker's bounds, or a config without a setting.

For example, `retention.ms=60000` becomes the setting `retention=1m`. `segment.jitter.ms=5` is stored and described, but
has no effect.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from zbroker.errors import InvalidSetting
from zbroker.shared import topics
from zbroker.shared.topics import TopicSettings

BOOLEAN, STRING, INT, LONG, DOUBLE, LIST = 1, 2, 3, 5, 6, 7
"""Kafka's types of configs."""
INT_MAX, LONG_MAX = 2**31 - 1, 2**63 - 1
YEAR = 365 * topics.DAY
TEXT_MAX = 1000
_WHOLE = re.compile(r"[+-]?[0-9]{1,19}")
_TIMESTAMPS = {"CreateTime": "create", "LogAppendTime": "append"}


class Config(NamedTuple):
    """One config.

    Attributes:
        allowed: the numbers that Kafka takes, or an expression for the text.
        default: the value of a config without a setting, which says what zbroker does.
        setting: the name of zbroker's setting; empty if there is none.
        nearest: converts Kafka's value to the nearest value that the setting takes.
        write: converts the setting's value to Kafka's text.
    """

    type: int
    allowed: range | str
    default: str = ""
    setting: str = ""
    nearest: Callable[[str], int | str] = str
    write: Callable[[Any], str] = lambda value: str(-1 if value is None else value)


def _int(low: int, default: int = 0, high: int = INT_MAX) -> Config:
    return Config(INT, range(low, high + 1), str(default))


def _long(low: int, default: int = 0) -> Config:
    return Config(LONG, range(low, LONG_MAX + 1), str(default))


def _duration(text: str) -> str:
    """Tools write the largest number for "never"."""
    return f"{min(int(text), 10 * YEAR)}ms"


def _retention(text: str) -> str:
    return "forever" if int(text) == -1 or int(text) > 100 * YEAR else f"{int(text) or 1}ms"


def _size(text: str) -> int:
    return min(max(int(text), topics.KIB), topics.GIB)


_OFF = Config(BOOLEAN, "true|false", "false")
_REPLICAS = Config(LIST, r"\*?|[0-9]+:[0-9]+(,[0-9]+:[0-9]+)*")

CONFIGS = {
    "cleanup.policy": Config(
        LIST, "(compact|delete)(,(compact|delete))*", setting="cleanup",
        nearest=lambda text: ",".join(sorted(set(text.split(",")))),
    ),
    "compression.gzip.level": Config(INT, "-1|[1-9]", "-1"),
    "compression.lz4.level": _int(1, 9, high=17),
    "compression.type": Config(STRING, "uncompressed|zstd|lz4|snappy|gzip|producer", "producer"),
    "compression.zstd.level": _int(-131_072, 3, high=22),
    "delete.retention.ms": _long(0)._replace(setting="tombstone_grace", nearest=_duration),
    "errors.deadletterqueue.group.enable": _OFF,
    "file.delete.delay.ms": _long(0),
    "flush.messages": _long(1, LONG_MAX),
    "flush.ms": _long(0, LONG_MAX),
    "follower.replication.throttled.replicas": _REPLICAS,
    "index.interval.bytes": _int(0, 4096),
    "leader.replication.throttled.replicas": _REPLICAS,
    "local.retention.bytes": _long(-2, -2),
    "local.retention.ms": _long(-2, -2),
    "max.compaction.lag.ms": _long(1, LONG_MAX),
    "max.decompressed.message.bytes": _int(1, INT_MAX - 8, high=INT_MAX - 8),
    "max.message.bytes": _int(0)._replace(setting="max_batch", nearest=_size),
    "message.downconversion.enable": _OFF,
    "message.format.version": Config(STRING, r"[0-9.]+(-IV[0-9])?", "3.0-IV1"),
    "message.timestamp.after.max.ms": _long(0, LONG_MAX),
    "message.timestamp.before.max.ms": _long(0, LONG_MAX),
    "message.timestamp.difference.max.ms": _long(0, LONG_MAX),
    "message.timestamp.type": Config(
        STRING, "|".join(_TIMESTAMPS), setting="timestamp", nearest=_TIMESTAMPS.__getitem__,
        write={ours: name for name, ours in _TIMESTAMPS.items()}.__getitem__,
    ),
    "min.cleanable.dirty.ratio": Config(
        DOUBLE, "", setting="min_dirty", nearest=lambda text: round(float(text) * 100) or 1,
        write=lambda percent: str(percent / 100),
    ),
    "min.compaction.lag.ms": _long(0),
    "min.insync.replicas": _int(1)._replace(setting="min_insync", nearest=int),
    "preallocate": _OFF,
    "remote.copy.lag.bytes": _long(-1, -1),
    "remote.copy.lag.ms": _long(-1),
    "remote.log.copy.disable": _OFF,
    "remote.log.delete.on.disable": _OFF,
    "remote.storage.enable": _OFF._replace(allowed="false"),
    "retention.bytes": _long(-LONG_MAX - 1)._replace(
        setting="retention_size", nearest=lambda text: text if 0 <= int(text) <= 1 << 60 else "unlimited"
    ),
    "retention.ms": _long(-1)._replace(setting="retention", nearest=_retention),
    "segment.bytes": _int(14)._replace(setting="segment_size", nearest=lambda text: max(int(text), topics.KIB)),
    "segment.index.bytes": _int(4, 10 << 20),
    "segment.jitter.ms": _long(0),
    "segment.ms": _long(1)._replace(setting="segment_age", nearest=_duration),
    "unclean.leader.election.enable": _OFF,
}  # fmt: skip
"""Those of Kafka 4.4, and three of Kafka 3 that tools still set."""


def parse_config(name: str, value: str | None) -> str:
    """A value as Kafka would describe it. Raises `InvalidSetting` where Kafka would refuse it.

    >>> parse_config("cleanup.policy", "delete, compact"), parse_config("preallocate", "TRUE")
    ('delete,compact', 'true')
    """
    config = CONFIGS.get(name)
    if config is None:
        mapped = (known for known, each in CONFIGS.items() if each.setting)
        raise InvalidSetting(f"unknown config {name[:60]!r}{topics.did_you_mean(name[:60], mapped)}")
    if value is not None and len(value) <= TEXT_MAX and (text := _normalized(config, value.strip())) is not None:
        return text
    allowed = config.allowed
    expected = f"{allowed[0]} to {allowed[-1]}" if isinstance(allowed, range) else allowed or "0 to 1"
    raise InvalidSetting(f"{name} cannot be {value and value[:60]!r}, expected {expected}")


def _normalized(config: Config, text: str) -> str | None:
    if isinstance(config.allowed, range):
        return str(int(text)) if _WHOLE.fullmatch(text) and int(text) in config.allowed else None
    if config.type == DOUBLE:
        try:
            return str(float(text)) if 0 <= float(text) <= 1 else None
        except ValueError:
            return None
    text = text.lower() if config.type == BOOLEAN else ",".join(part.strip() for part in text.split(","))
    return text if re.fullmatch(config.allowed, text) else None


def to_configs(settings: TopicSettings) -> dict[str, str]:
    """All configs as the settings alone tell them."""
    return {
        name: config.write(getattr(settings, config.setting)) if config.setting else config.default
        for name, config in CONFIGS.items()
    }


def altered_configs(
    kept: Mapping[str, str], changes: Mapping[str, str | None], before: TopicSettings, after: TopicSettings
) -> dict[str, str]:
    """Returns a topic's `kafka_configs` after a change. A config is dropped if its setting was changed directly.

    Raises:
        InvalidSetting: a new value is not allowed.
    """
    old, new = to_configs(before), to_configs(after)
    staying = {name: text for name, text in kept.items() if name not in changes and old.get(name) == new.get(name)}
    return staying | {name: parse_config(name, text) for name, text in changes.items() if text is not None}


def unpacked_limit(max_batch: int, batch_max: int) -> int:
    """The bytes that a Kafka batch within `max_batch` may have here, uncompressed. `batch_max` fits into a frame.

    zbroker's encoding takes up to twice as much as Kafka's, and Kafka counts compressed bytes.
    """
    return max(max_batch, min(2 * max_batch + 8 * topics.MIB, batch_max))


def differences(kept: Mapping[str, str], settings: TopicSettings) -> Iterator[str]:
    """What a topic does otherwise than its configs ask, where a user could notice."""
    has_no_effect = {
        "flush.messages": settings.fsync != "always",
        "flush.ms": settings.fsync == "never",
        "max.compaction.lag.ms": settings.compacts,
        "max.decompressed.message.bytes": True,
        "min.compaction.lag.ms": settings.compacts,
        "unclean.leader.election.enable": True,
    }
    for name, text in sorted(kept.items()):
        if name == "max.message.bytes" and int(text) > settings.max_batch:
            yield f"{name}={text} holds as {settings.max_batch} (a batch has to fit into `limits: frame`)"
        elif name == "min.insync.replicas" and int(text) > settings.min_insync:
            yield f"{name}={text} holds as {settings.min_insync} (it cannot exceed the replicas)"
        elif has_no_effect.get(name) and text != CONFIGS[name].default:
            yield f"{name}={text} has no effect"

"""Kafka's topic configs, and the settings of zbroker that they stand for. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from zbroker import topics
from zbroker.errors import InvalidSetting
from zbroker.kafka.errors import Code, KafkaError
from zbroker.protocol.messages import SettingText

STRING, INT, LONG, DOUBLE, LIST = 2, 3, 5, 6, 7
"""Kafka's types of configs."""
YEAR = 365 * topics.DAY
LONG_MAX = str(2**63 - 1)


class Config(NamedTuple):
    """A config: its setting, Kafka's text as zbroker's, and zbroker's parsed value as Kafka's text."""

    setting: str
    type: int
    read: Callable[[str], SettingText]
    write: Callable[[Any], str] = lambda value: str(-1 if value is None else value)


def _duration(text: str) -> str:
    """Tools write the largest number for "never"."""
    return f"{min(int(text), 10 * YEAR)}ms"


def _retention(text: str) -> str:
    return "forever" if int(text) == -1 or int(text) > 100 * YEAR else f"{int(text) or 1}ms"


_TIMESTAMPS = {"CreateTime": "create", "LogAppendTime": "append"}

CONFIGS = {
    "cleanup.policy": Config("cleanup", LIST, str),
    "delete.retention.ms": Config("tombstone_grace", LONG, _duration),
    "max.message.bytes": Config("max_batch", INT, int),
    "message.timestamp.type": Config(
        "timestamp", STRING, _TIMESTAMPS.__getitem__, {ours: name for name, ours in _TIMESTAMPS.items()}.__getitem__
    ),
    "min.cleanable.dirty.ratio": Config(
        "min_dirty", DOUBLE, lambda text: round(float(text) * 100) or 1, lambda percent: str(percent / 100)
    ),
    "min.insync.replicas": Config("min_insync", INT, int),
    "retention.bytes": Config("retention_size", LONG, lambda text: text if 0 <= int(text) <= 1 << 60 else "unlimited"),
    "retention.ms": Config("retention", LONG, _retention),
    "segment.bytes": Config("segment_size", INT, int),
    "segment.ms": Config("segment_age", LONG, _duration),
}

IGNORED = {
    "compression.type": "producer",
    "file.delete.delay.ms": "0",
    "flush.messages": LONG_MAX,
    "flush.ms": LONG_MAX,
    "index.interval.bytes": "4096",
    "max.compaction.lag.ms": LONG_MAX,
    "message.downconversion.enable": "false",
    "message.format.version": "3.0-IV1",
    "message.timestamp.after.max.ms": LONG_MAX,
    "message.timestamp.before.max.ms": LONG_MAX,
    "message.timestamp.difference.max.ms": LONG_MAX,
    "min.compaction.lag.ms": "0",
    "preallocate": "false",
    "segment.index.bytes": "10485760",
    "segment.jitter.ms": "0",
    "unclean.leader.election.enable": "false",
}
"""Configs that tools set or expect, and that have no effect here. They are always described with these values."""


def to_settings(configs: Mapping[str, str | None]) -> dict[str, SettingText]:
    """The settings for configs. Raises `KafkaError`.

    >>> to_settings({"retention.ms": "-1", "flush.ms": "5"})
    {'retention': 'forever'}
    """
    settings = {}
    for name, text in configs.items():
        if name in IGNORED:
            continue
        if name not in CONFIGS:
            raise KafkaError(Code.INVALID_CONFIG, f"unknown config {name!r}{topics.did_you_mean(name[:60], CONFIGS)}")
        config = CONFIGS[name]
        try:
            settings[config.setting] = config.read((text or "").strip())
            topics.parse_setting(config.setting, settings[config.setting])
        except (KeyError, ValueError, OverflowError):
            raise KafkaError(Code.INVALID_CONFIG, f"{name} cannot be {text!r}") from None
        except InvalidSetting as error:
            raise KafkaError(Code.INVALID_CONFIG, f"{name}, which is zbroker's {error}") from None
    return settings


def to_configs(settings: topics.TopicSettings) -> dict[str, str]:
    """All configs of a topic."""
    return {name: config.write(getattr(settings, config.setting)) for name, config in CONFIGS.items()} | IGNORED


def resolve(given: Mapping[str, SettingText], defaults: Mapping[str, SettingText], nodes: int) -> topics.TopicSettings:
    """All settings of a topic, from text. Raises `InvalidSetting`."""
    return topics.new_settings(topics.parse_settings(given), topics.parse_settings(defaults), nodes=nodes)

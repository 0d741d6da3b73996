"""Translates between a topic's settings and the configs that Kafka's clients read and set. Pure.

A config becomes the nearest setting that zbroker has. Kafka's tools expect to read back what they have set, so the
topic also keeps a config's own text wherever the settings would not give it back. `zbroker.shared.kafka.configs` has
the table of all configs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from zbroker.protocol.messages import SettingText, Topic
from zbroker.shared import topics
from zbroker.shared.kafka.configs import CONFIGS, parse_config, to_configs

ANY_NODES = 255
"""The size of the cluster for settings that are in force already."""


class Change(NamedTuple):
    """The fields of `AlterTopic`."""

    settings: dict[str, SettingText]
    kafka_configs: dict[str, str | None]


class TopicConfigs:
    """A topic's configs.

    Attributes:
        values: all of them, as they were set.
        defaults: those of a new topic with as many replicas.
    """

    def __init__(self, topic: Topic, cluster_defaults: Mapping[str, SettingText]) -> None:
        self._topic, self._settings = topic, resolve(topic.settings, {}, ANY_NODES)
        self.defaults = to_configs(resolve({"replicas": self._settings.replicas}, cluster_defaults, ANY_NODES))
        self.values = to_configs(self._settings) | {
            name: text for name, text in topic.kafka_configs.items() if name in CONFIGS
        }

    def is_set(self, name: str) -> bool:
        """Whether a config is the topic's own."""
        return name in self._topic.kafka_configs or self.values[name] != self.defaults[name]

    def change(self, given: Mapping[str, str | None], batch_max: int) -> Change:
        """The nearest settings for configs, and what the topic has to keep beside them. None deletes a config.

        Raises:
            InvalidSetting: Kafka would refuse a value.
        """
        texts = {name: parse_config(name, text) for name, text in given.items() if text is not None}
        wanted = {name: texts.get(name, self.defaults[name]) for name in given if name in CONFIGS}
        settings = {CONFIGS[name].setting: CONFIGS[name].nearest(text) for name, text in wanted.items()}
        settings.pop("", None)
        for setting, most in (("max_batch", batch_max), ("min_insync", self._settings.replicas)):
            if setting in settings:
                settings[setting] = min(int(settings[setting]), most)
        shown_texts = to_configs(resolve(self._topic.settings | settings, {}, ANY_NODES))
        kept = {name: text for name, text in texts.items() if text != shown_texts[name] or text == self.defaults[name]}
        return Change(settings, {name: kept.get(name) for name in wanted if name in kept | self._topic.kafka_configs})


def resolve(given: Mapping[str, SettingText], defaults: Mapping[str, SettingText], nodes: int) -> topics.TopicSettings:
    """All settings of a topic, from text. Raises `InvalidSetting`."""
    return topics.new_settings(topics.parse_settings(given), topics.parse_settings(defaults), nodes=nodes)

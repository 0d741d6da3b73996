"""Decides which saved topics a restore takes. Pure.

A backup has several topics of one name if the topic was deleted and created again. The name means the newest topic.
`NAME@ID` means any of them, where `ID` is the beginning of the topic's id, as in the name of its folder.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterator
from pathlib import Path

from zbroker.backup.manifest import Manifest, SavedTopic
from zbroker.base.text import command_line, format_count, join_names
from zbroker.client.topic_patterns import matches
from zbroker.errors import InvalidRequest, UnknownTopic

NAMED_MAX = 5
"""Topics or files that an error names. The others are only counted."""


def choose_topics(manifest: Manifest, patterns: list[str], *, removed: bool) -> list[SavedTopic]:
    """Returns the topics that match a pattern, or all topics, in the order of their names.

    Deleted topics count only if they are named, or with `removed`.

    Raises:
        UnknownTopic: a pattern matches no topic.
        InvalidRequest: two topics of one name are asked for.
    """
    found: dict[str, SavedTopic] = {}
    for topic in manifest.topics:  # the newest come last
        wanted = topic.name in patterns or (
            (removed or not topic.deleted) and (not patterns or matches(patterns, topic.name))
        )
        if wanted:
            found[topic.name.lower()] = topic  # no cluster has two topics whose names differ only in case
    exact = [topic for topic in manifest.topics if _exact_name(topic) in patterns]
    if len({topic.name.lower() for topic in exact}) < len(exact):
        raise InvalidRequest("a cluster can have only one topic of each name; restore one of them")
    found |= {topic.name.lower(): topic for topic in exact}
    for pattern in patterns:
        if not any(pattern == _exact_name(topic) or matches([pattern], topic.name) for topic in found.values()):
            names = {_exact_name(topic) if "@" in pattern else topic.name for topic in manifest.topics}
            near = difflib.get_close_matches(pattern, names, n=1)
            meant = f" (did you mean {near[0]!r}?)" if near else ""
            raise UnknownTopic(
                f"no topic in the backup matches {pattern!r}{meant}; name one that it has: {join_names(sorted(names))}"
            )
    return [found[name] for name in sorted(found)]


def note_earlier_topics(manifest: Manifest, patterns: list[str], folder: Path) -> Iterator[str]:
    """Yields a sentence for each earlier topic that has records, and that a name in `patterns` does not reach."""
    for name in patterns:
        namesakes = [topic for topic in manifest.topics if topic.name == name]
        continued = {ancestor.topic_id for topic in namesakes for ancestor in topic.ancestors}
        for topic in namesakes[:-1][-NAMED_MAX:]:
            count = sum(copy.end_offset - copy.start_offset for copy in topic.partitions)
            if count and topic.topic_id not in continued:
                command = command_line("restore", folder, removed=True, topic=_exact_name(topic))
                yield (
                    f"the backup also has an earlier topic {name}, which was deleted, with up to "
                    f"{format_count(count, 'record')}; to restore that topic instead, run `{command}` while the "
                    f"cluster has no topic {name}"
                )


def _exact_name(topic: SavedTopic) -> str:
    return f"{topic.name}@{topic.topic_id[:8]}"

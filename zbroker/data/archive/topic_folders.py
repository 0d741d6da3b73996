"""Decides which of an archive's folders a topic has. This is a released format: a folder that exists keeps its name.

A folder has its topic's name, with two exceptions. Windows misreads `aux.power` and `sales.`, which become
`aux~.power` and `sales.~` in every store, since archives are shared and copied. And where a store ignores case, `Sales`
beside `sales` becomes `Sales~`.
"""

from __future__ import annotations

import re

from zbroker.base.system.file_names import MARK, portable_name
from zbroker.data.archive import files
from zbroker.data.archive.columns import Layout
from zbroker.data.archive.store import ArchiveError, Store

OWN_FOLDER = "__zbroker"
"""No user's topic has a name with two underscores in front."""
OWN_TOPICS = f"{OWN_FOLDER}/topics"

_FOLDER = re.compile(rf"[\w.-][\w.{MARK}-]*", re.ASCII)


def archived_folders(store: Store) -> list[str]:
    """Returns the folders in an archive's root that can be those of topics."""
    names = [name for name in store.names("") if _FOLDER.fullmatch(name) and name != OWN_FOLDER]
    return sorted(filter(store.is_folder, names))


def topic_of(folder: str) -> str:
    """Returns the topic that a folder is named after."""
    return folder.replace(MARK, "")


def find_folder(store: Store, topic: str) -> tuple[str, bool]:
    """Returns a topic's folder, and whether the archive has it already.

    Raises:
        ArchiveError: the topic has two folders.
    """
    # Only a listing tells names apart that the store takes for the same.
    names = store.names("")
    found = sorted(name for name in names if topic_of(name) == topic)
    if len(found) > 1:
        raise ArchiveError(
            f"{store.location} has the topic {topic!r} in the folders {' and '.join(found)}, as if an older zbroker "
            "had written there too; upgrade that bridge, and move one of the folders out of the archive"
        )
    if found:
        return found[0], True
    names += store.names(OWN_TOPICS)  # a cleanup may have removed the folder, but not what the archive knows of it
    if found := sorted(name for name in names if topic_of(name) == topic):
        return found[0], True
    if _is_stored_without_dots(store, topic):
        return topic.rstrip("."), True
    return _free_folder(store, topic, names), False


def _is_stored_without_dots(store: Store, topic: str) -> bool:
    """Returns whether an older zbroker on Windows has archived `sales.` in the folder `sales`."""
    if not topic.endswith("."):
        return False
    path = f"{OWN_TOPICS}/{topic.rstrip('.')}/columns/1"
    stored = store.get(path)
    return stored is not None and files.decode(stored, Layout, f"{store.location}/{path}").topic == topic


def _free_folder(store: Store, topic: str, names: list[str]) -> str:
    folder = portable_name(topic)
    taken = {name.casefold() for name in names}
    if folder.casefold() in taken and store.exists(OWN_FOLDER.upper()):
        while folder.casefold() in taken:
            folder += MARK
    return folder

"""The fixtures of the archive's tests."""

from data.archive.conftest import admin, archive, bridge, name, run, servers, shared_node, topic  # noqa: F401

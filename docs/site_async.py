"""An extension of Griffe, which reads the docstrings for the site: it shows `AsyncAdmin`'s methods as methods.

They are assignments such as `topics = _awaited(Admin.topics)`, which have no signature or docstring in the source.
"""

from __future__ import annotations

from typing import Any

import griffe


class AwaitedMethods(griffe.Extension):
    """Replaces each such assignment by a coroutine function with the signature and docstring of `Admin`'s method."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        admin = pkg["client.admin.admin.Admin"]
        async_admin = pkg["client.aio.admin.AsyncAdmin"]
        for name, attribute in async_admin.attributes.items():
            if not str(attribute.value).startswith("_awaited("):
                continue
            method = admin.all_members[name]
            awaited = griffe.Function(
                name,
                lineno=attribute.lineno,
                parameters=method.parameters,
                returns=method.returns,
                docstring=method.docstring,
            )
            awaited.labels.add("async")
            async_admin.set_member(name, awaited)

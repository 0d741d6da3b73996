"""Extensions of Griffe, which reads the signatures and docstrings for the site."""

from __future__ import annotations

import importlib
from typing import Any

import griffe


class AwaitedMethods(griffe.Extension):
    """Shows `AsyncAdmin`'s methods as coroutine functions, with the signatures and docstrings of `Admin`'s methods.

    In the source they are assignments such as `topics = _awaited(Admin.topics)`.
    """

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


class NumericDefaults(griffe.Extension):
    """Shows the number where an argument's default is an internal constant, such as `BUFFER_BYTES`."""

    def on_function(self, *, func: griffe.Function, **_: Any) -> None:
        for parameter in func.parameters:
            if not isinstance(parameter.default, griffe.ExprName):
                continue
            try:
                module = importlib.import_module(func.module.path)
            except ImportError:  # an internal module that needs an extra
                return
            value = getattr(module, parameter.default.name, None)
            if type(value) in (int, float):
                parameter.default = f"{value:_}"

"""Computes a hash of the app's source code, by which the nodes tell a corrected program from a mere restart.

A worker reports its failed records, and the nodes raise the health finding `app_failing` if too many fail. The finding
should end when the user has corrected the program, but not when the same faulty program is started again. So the worker
sends this hash with its reports.
"""

from __future__ import annotations

import contextlib
import sys
from hashlib import blake2b
from pathlib import Path

from zbroker.streams.task.causes import is_library
from zbroker.streams.topology import Pipeline


def program_digest(pipelines: list[Pipeline]) -> str:
    """Returns a hash of the program's loaded source files. It is the same on each machine that has these files.

    Of installed packages, only the modules with the pipelines' functions count.
    """
    steps = [step for pipeline in pipelines for step in pipeline.steps]
    homes = {getattr(function, "__module__", None) for step in steps for function in step.functions}
    digest = blake2b(digest_size=16)
    for name, module in sorted(sys.modules.copy().items()):
        path = _file_of(module)
        if path.endswith(".py") and (name in homes or not is_library(path)):
            with contextlib.suppress(OSError):  # a module may come from an archive
                digest.update(Path(path).read_bytes())
    return digest.hexdigest()


def _file_of(module: object) -> str:
    """Returns a module's file, or nothing. A plain attribute access would load a lazy module."""
    try:
        return str(object.__getattribute__(module, "__file__"))
    except AttributeError:
        return ""

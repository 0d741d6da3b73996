"""Explains why a user's program cannot be started, for `zbroker work`, `zbroker table lock` and services.

These run the program without a shell. The system's own error would say little, so the message names the likely mistake,
such as a missing `./`, a script that is not executable, or a whole shell line in one word.
"""

from __future__ import annotations

import errno
import os

import click

from zbroker.base.system import WINDOWS
from zbroker.base.system.programs import find_program
from zbroker.base.text import quote_word

_INTERPRETERS = {".ps1": "powershell -File", ".vbs": "cscript", ".sh": "bash", ".r": "Rscript", ".js": "node"}


def check_program(program: str) -> None:
    """Refuses a command that is not there, before a queue is declared or a lock is taken for it."""
    if find_program(program) is None:
        reason = _reason_on_windows(program) if WINDOWS else _reason(program)
        raise click.ClickException(f"cannot start {program!r}: {reason}")


def _reason(program: str) -> str:
    if find_program(program, os.curdir):
        return f"it is not on the PATH; for the file here, write ./{program}"
    if os.path.isfile(program):
        return "the file is not executable; make it so with `chmod +x`"
    return "no such program" + ("; for a line of a shell, write `-- sh -c '…'`" if " " in program else "")


def _reason_on_windows(program: str) -> str:
    if not os.path.isfile(program):
        return 'no such program; for a line or a command of the shell, write `-- cmd /c "…"`'
    interpreter = _INTERPRETERS.get(os.path.splitext(program)[1].lower(), "python")
    example = f"-- {interpreter} {quote_word(program)}"
    return f"Windows starts only programs and batch files; name the file's interpreter, as in `{example}`"


def cannot_start(program: str, error: OSError) -> Exception:
    """Returns the error for a command that the system has refused to start."""
    is_script = not WINDOWS and error.errno in (errno.ENOEXEC, errno.ENOENT) and find_program(program)
    advice = "; a script's first line must name its interpreter after #!, and end without CR" if is_script else ""
    return click.ClickException(f"cannot start {program!r}: {error.strerror or error}{advice}")

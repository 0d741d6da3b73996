"""Runs a benchmark on a Python that was built with optimisations, if the machine has one of the same version.

Other brokers are measured as release builds. Python from python.org, Debian or Docker is one, too; pyenv's is not, and
is about a fifth slower. `ZBROKER_BENCH_PYTHON=same` keeps the Python that was started. Uses the standard library alone.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from pathlib import Path


def is_optimised() -> bool:
    """Whether this Python has profile-guided optimisation. Debian's has, although its flags do not tell."""
    flags = sysconfig.get_config_var("CONFIG_ARGS") or ""
    return "--enable-optimizations" in flags or "deb_system" in sysconfig.get_scheme_names()


def description() -> str:
    """This Python's version and build, for the head of a result."""
    return f"{sys.version.split()[0]} built {'with' if is_optimised() else 'without'} optimisations"


def best() -> str:
    """An optimised Python on the PATH that can load this one's packages; else this one."""
    if is_optimised() or os.environ.get("ZBROKER_BENCH_PYTHON") == "same":
        return sys.executable
    abi = sysconfig.get_config_var("SOABI")
    question = (
        "import ensurepip, sysconfig, bench.harness.interpreter as it; "
        f"assert it.is_optimised() and sysconfig.get_config_var('SOABI') == {abi!r}"
    )
    for folder in os.get_exec_path():
        python = Path(folder, f"python{sysconfig.get_python_version()}")
        if os.access(python, os.X_OK):
            answer = subprocess.run([python, "-c", question], cwd=Path(__file__).parents[2], capture_output=True)
            if answer.returncode == 0:
                return str(python)
    return sys.executable


def switch() -> None:
    """Starts this command again on the best Python, with the packages of this virtual environment."""
    if sys.prefix == sys.base_prefix or (python := best()) == sys.executable:
        return
    folder, packages = Path(sys.prefix, "optimised"), Path(sysconfig.get_path("purelib"))
    link = folder / packages.relative_to(sys.prefix) / "outer.pth"
    if not link.exists():
        subprocess.run([python, "-m", "venv", "--without-pip", folder], check=True)
        link.write_text(f"import site; site.addsitedir({str(packages)!r})\n", encoding="utf-8")
    print(f"Running on {python}, which is built with optimisations.", file=sys.stderr, flush=True)
    os.execv(folder / "bin/python", [str(folder / "bin/python"), *sys.orig_argv[1:]])

"""tox's install command: takes the arguments of `pip install`, and installs with uv, which is several times faster.

pip installs instead if it is configured with an index, since uv would ignore that, or if uv fails on this machine.
"""

import importlib.util
import re
import subprocess
import sys

PIP = [sys.executable, "-I", "-m", "pip"]
# Python compiles the modules that it imports; most of the installed ones are never imported.
PIP_INSTALL = [*PIP, "install", "--no-compile"]
UV_INSTALL = [sys.executable, "-I", "-m", "uv", "pip", "install", "--quiet", "--python", sys.executable]


def provide_uv():
    """Installs uv if it is missing and may be used. Returns whether uv is there."""
    if importlib.util.find_spec("uv"):
        return True
    settings = subprocess.run([*PIP, "config", "list"], capture_output=True, check=True).stdout
    if re.search(rb"(index-url|no-index)=", settings):
        return False
    return subprocess.call([*PIP_INSTALL, "--quiet", "--only-binary=uv", "uv>=0.8"]) == 0


def install(arguments):
    """Installs packages, and returns the exit status."""
    if provide_uv() and subprocess.call([*UV_INSTALL, *arguments]) == 0:
        return 0
    return subprocess.call([*PIP_INSTALL, *arguments])


if __name__ == "__main__":
    sys.exit(install(sys.argv[1:]))

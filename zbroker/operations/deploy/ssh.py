"""Runs `remote.py` as root on one machine for a deployment, and calls its functions over the system's ssh client.

zbroker may not be installed there yet. So ssh starts a one-line Python program, through sudo if necessary, which reads
the source of `remote.py` from its input and runs it. Each call is then a line of JSON. Logins and sudo print text of
their own, so each line that is meant for this module has a *mark*, such as `zbroker-reply`.

An empty line is sent every `HEARTBEAT_S`. If those stop, the script ends, and so frees the machine's lock for the next
deployment.
"""

from __future__ import annotations

import base64
import contextlib
import json
import shlex
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from zbroker.operations.deploy.model import Contents, DeployError, Files

_LOADER = 'import json, sys; print("zbroker-ready", flush=True); exec(json.loads(sys.stdin.buffer.readline()))'
_START = """\
command -v python3 >/dev/null || { echo 'Python is missing; run `sudo apt install python3 python3-venv` there'; exit; }
[ "$(id -u)" = 0 ] && exec python3 -I -c "$1"
command -v sudo >/dev/null || { echo 'sudo is missing; log in as root, or run `apt install sudo` there'; exit; }
exec sudo -H -S -p 'zbroker-password
' python3 -I -c "$1"
"""
_OPTIONS = ("-T", "-o", "ConnectTimeout=15", "-o", "ServerAliveInterval=10")
HEARTBEAT_S = 5.0


class Session:
    """A connection to a machine. The machine's lock ends with the connection, or when the heartbeats stop."""

    def __init__(self, host: str, label: str, ssh_config: Path | None) -> None:
        self.label = label
        self._sending = threading.Lock()
        self._closed = threading.Event()
        config = ["-F", str(ssh_config)] if ssh_config else []
        command = ["ssh", *config, *_OPTIONS, "--", host, shlex.join(["sh", "-c", _START, "sh", _LOADER])]
        try:
            self._ssh = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
            )
        except FileNotFoundError:
            raise DeployError("ssh is not installed; run `sudo apt install openssh-client`") from None

    def log_in(self, passwords: list[str], ask_password: Callable[[str], str]) -> None:
        """Starts the script as root. If sudo asks, tries the last of `passwords`, and then asks for another."""
        untried = passwords[-1:]
        while self._receive("zbroker-ready", "zbroker-password").startswith("zbroker-password"):
            passwords.append(untried.pop() if untried else ask_password(self.label))
            self._send(passwords[-1].encode())
        self._send(msgspec.json.encode(Path(__file__).with_name("remote.py").read_text("utf-8")))
        threading.Thread(target=self._send_heartbeats, name="ssh heartbeat", daemon=True).start()

    def call(self, function: str, *arguments: object) -> Any:
        """Calls a function of `remote.py`, and returns its result."""
        self._send(msgspec.json.encode([function, *arguments]))
        reply = json.loads(self._receive("zbroker-reply").partition(" ")[2])
        if "error" in reply:
            raise DeployError(f"{self.label}: {reply['error']}")
        return reply["result"]

    def upload(self, files: Files, contents: Contents) -> None:
        """Stages the files that the machine does not have yet."""
        for digest in self.call("lacking", [file.digest for file in files.values()]):
            self.call("store", contents[digest])

    def download(self, node: str, files: Files, contents: Contents) -> None:
        """Adds a node's files to `contents`."""
        for path, file in files.items():
            if file.digest not in contents:
                contents.add(base64.b64decode(self.call("read", node, path, file.digest)))
            if file.digest not in contents:
                raise DeployError(f"{self.label}: {path} has changed while it was read; try again")

    def close(self) -> None:
        """Ends the connection. The machine completes the request that it is working on."""
        self._closed.set()
        with contextlib.suppress(BrokenPipeError), self._ssh:
            self._ssh.terminate()

    def _send_heartbeats(self) -> None:
        with contextlib.suppress(ValueError):  # `close` has closed the pipe
            while not self._closed.wait(HEARTBEAT_S):
                self._send(b"")

    def _send(self, line: bytes) -> None:
        assert self._ssh.stdin is not None
        with self._sending, contextlib.suppress(BrokenPipeError):  # `_receive` reports the cause
            self._ssh.stdin.write(line + b"\n")
            self._ssh.stdin.flush()

    def _receive(self, *marks: str) -> str:
        """Returns the next line with a mark, from the mark on. Other lines come from ssh, sudo or a login script."""
        assert self._ssh.stdout is not None
        others = []
        for data in self._ssh.stdout:
            line = data.decode(errors="replace").strip()
            for mark in marks:
                if mark in line and data.endswith(b"\n") and _LOADER[:16] not in line:  # sudo quotes what it refuses
                    return line[line.index(mark) :]
            others.append(line.partition("zbroker-reply")[0])  # a reply that was cut off may hold a secret
        cause = "\n".join(others[-20:]).strip() or "the ssh connection has ended"
        raise DeployError(f"{self.label}: {cause}")

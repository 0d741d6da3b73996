"""A service's process: its start, and the pipe of its output.

A start touches the service's paths, and hangs if they are on a share that does not answer. So each start has a thread
of its own, which nothing has to wait for.
"""

from __future__ import annotations

import errno
import os
import select
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing

from zbroker.base.path_probe import Probe
from zbroker.base.system.children import Child, Keeper
from zbroker.errors import ConfigError
from zbroker.node.config.services import ServiceConfig
from zbroker.node.services import launch
from zbroker.node.services.contents import Contents
from zbroker.node.services.output import Output

READ_BYTES = 1 << 16
FLOOD_PAUSE_S = 0.05
"""The pause between two reads of a flood. A process that writes more than 1 MiB a second has to wait."""
DRAIN_MAX_S = 1.0
POLL_S = 0.1
SCAN_WAIT_S = 3.0
"""How long a start waits for the fingerprints of its files. Then it goes on without them."""


class Process:
    """A process that has started."""

    def __init__(self, child: Child, reader: int) -> None:
        self.child = child
        self._reader = reader
        self._is_open = True
        self._poll = select.poll()
        self._poll.register(reader, select.POLLIN)

    def wait(self, output: Output, timeout: float) -> int | None:
        """Passes some output on. Returns the exit status once all processes have ended and their output is read."""
        if self._read(output, timeout) and output.is_flooding:
            time.sleep(FLOOD_PAUSE_S)
        status = self.child.wait(0 if self._is_open else timeout)
        if status is not None:
            # A descendant that runs as another user survives, and may keep the pipe open.
            give_up_at = time.monotonic() + DRAIN_MAX_S
            while self._read(output, 0) and time.monotonic() < give_up_at:
                pass
        return status

    def close(self) -> None:
        """Kills whatever still runs, and frees the descriptors."""
        self.child.close()
        os.close(self._reader)

    def _read(self, output: Output, timeout: float) -> bool:
        """Returns whether there was output."""
        if not self._is_open or not self._poll.poll(timeout * 1000):
            return False
        data = os.read(self._reader, READ_BYTES)
        output.feed(data, time.monotonic())
        self._is_open = bool(data)
        return self._is_open


class Start:
    """One attempt to start a process.

    Attributes:
        waits_for: what the attempt is touching, for people.
        fingerprints: those of the files with which the process has started, as far as they are known.
    """

    def __init__(
        self,
        config: ServiceConfig,
        shared: Mapping[str, str],
        keeper: Keeper,
        contents: Contents,
        permit: Callable[[], float | None],
    ) -> None:
        """
        Args:
            shared: the variables that all services get.
            permit: returns the monotonic time at which a new process is to be killed; None if none may start now.
        """
        self._config = config
        self.waits_for = f"the folder {config.folder}"
        self._shared = shared
        self._keeper = keeper
        self._contents = contents
        self.fingerprints: Mapping[str, str] = {}
        self._permit = permit
        self._lock = threading.Lock()
        self._abandoned = threading.Event()
        self._result: Process | str | None = None
        self._thread = threading.Thread(target=self._work, name=f"start {config.name}", daemon=True)
        self._thread.start()

    @property
    def has_ended(self) -> bool:
        """Whether the attempt's thread is gone."""
        return not self._thread.is_alive()

    def wait(self, timeout: float) -> Process | str | None:
        """Returns the process, or why there is none. Returns None while the attempt goes on."""
        self._thread.join(timeout)
        return self._result

    def abandon(self) -> None:
        """Gives the attempt up. If it still brings a process about, the process is killed at once."""
        with self._lock:
            self._abandoned.set()
            if isinstance(self._result, Process):
                self._result.close()

    def _work(self) -> None:
        result: Process | str | None
        try:
            result = self._start()
        except Exception as error:  # whatever it is, the service has to fail visibly
            result = _why_not_started(self._config, error)
        with self._lock:
            self._result = result
            if self._abandoned.is_set() and isinstance(result, Process):
                result.close()

    def _start(self) -> Process | None:
        """Returns None if the attempt is abandoned. It probes the paths first, so that it hangs without a permit."""
        config = self._config
        if not self._await_paths():
            return None
        if not os.path.isdir(config.folder):
            raise ConfigError(f"there is no folder {config.folder}")
        scanned = self._contents.scan(config)
        if scanned is not None and scanned.wait(SCAN_WAIT_S):
            self.fingerprints = self._contents.of(config.name)
        self.waits_for = f"the env_file {config.env_file}"
        variables = launch.environment(config, self._shared)
        self.waits_for = f"the program {launch.command(config)[0]!r}"
        while not self._abandoned.is_set():
            kill_at = self._permit()
            if kill_at is not None:
                return self._spawn(variables, kill_at)
            self._abandoned.wait(POLL_S)
        return None

    def _await_paths(self) -> bool:
        """Waits until the service's paths answer. Returns False if the attempt is abandoned before."""
        with closing(Probe([self._config.folder, *launch.needed_files(self._config)])) as probe:
            while (silent := probe.wait(POLL_S)) and not self._abandoned.is_set():
                self.waits_for = str(silent[0])
        probe.join()  # so `has_ended` tells of a probe that cannot be killed
        return not silent

    def _spawn(self, variables: Mapping[str, str], kill_at: float) -> Process:
        reader, writer = os.pipe()
        try:
            child = self._keeper.start(
                launch.command(self._config),
                stdout=writer,
                stderr=writer,
                env=variables,
                folder=str(self._config.folder),
                kill_after=kill_at - time.monotonic(),
                grace=self._config.stop_timeout / 1000,
                is_expendable=True,
            )
        except BaseException:
            os.close(reader)
            raise
        finally:
            os.close(writer)
        return Process(child, reader)


def _why_not_started(config: ServiceConfig, error: Exception) -> str:
    if isinstance(error, ConfigError):
        return str(error)
    if not isinstance(error, OSError):
        return repr(error)
    program = launch.command(config)[0]
    if error.errno == errno.ENOENT:
        return (
            f"there is no program {program!r}, or no interpreter that its first line names; that line must end "
            "without CR"
        )
    return f"{program!r}: {error.strerror}"

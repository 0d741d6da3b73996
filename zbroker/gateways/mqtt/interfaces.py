"""What the pure server asks of the world: a process with real sockets, or a simulator."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, Protocol

from zbroker.base.units import Address
from zbroker.client.runner import Loop
from zbroker.errors import ZBrokerError

Level = Literal["info", "warning"]


class Receiver(Protocol):
    """Whoever reads a socket."""

    def on_data(self, data: bytes) -> None:
        """Takes the next bytes."""

    def on_end(self) -> None:
        """Notes that no more bytes will come. The receiver still has to close the socket."""

    def on_drained(self) -> None:
        """Notes that all bytes which `write` had left over are sent."""


class Socket(Protocol):
    """A TCP connection. It never calls its receiver from one of these methods, but for `start_tls`."""

    receiver: Receiver
    peer: Address
    local: Address
    is_tls_port: bool
    problem: str
    """Why TLS has failed, if it has."""
    waited: float
    """The seconds for which the connection waited in the kernel before this process took it; 0 if that is unknown."""

    def write(self, data: bytes) -> int:
        """Sends bytes. Returns how many bytes wait in this process, earlier ones included."""

    def set_reading(self, is_reading: bool) -> None:
        """Stops or resumes the calls of `on_data`."""

    def has_ended(self) -> bool:
        """Returns whether the peer has closed and all bytes were received, even if `on_end` is still to come."""

    def start_tls(self, received: bytes) -> None:
        """Encrypts from now on, as the server. `received` is the beginning of the handshake."""

    def close(self) -> None:
        """Sends what waits, and closes. The receiver is not called any more."""


class Host(Loop, Protocol):
    """Time, chance, the cluster and the network. Every callback comes in a later turn."""

    def clock(self) -> float:
        """Returns monotonic seconds."""

    def wall_clock(self) -> int:
        """Returns milliseconds since the epoch."""

    def new_token(self) -> str:
        """Returns 16 random hexadecimal digits."""

    def metadata_version(self) -> int:
        """Returns the newest version of the metadata that a node has announced or sent."""

    def check_password(self, password: bytes, password_hash: str, on_checked: Callable[[bool], None]) -> None:
        """Checks a password beside the server's work. The checks are done one by one, in the order of the calls."""

    def resolve(self, name: str, on_resolved: Callable[[tuple[str, ...]], None]) -> None:
        """Finds the numeric addresses of a host; none if that fails."""

    def connect(self, address: Address, source: str, on_connected: Callable[[Socket | None], None]) -> None:
        """Connects to a numeric address, for about a second at most. A socket that gets no receiver is closed.

        The connection comes from the numeric address `source`, if this machine has it. Otherwise the system chooses.
        """

    def log(self, level: Level, event: str, sentence: str) -> None:
        """Writes a line to the log."""

    def exit(self, error: ZBrokerError | None) -> None:
        """Ends the process, which closes its sockets. Without an error, the end is an expected one."""

"""`Source`, the interface of the end that brings messages in."""

from __future__ import annotations

from abc import ABC, abstractmethod

from zbroker.client.admin.batch_client import BatchClient
from zbroker.data.bridge.inbound.topic_writer import TopicWriter


class Source(ABC):
    """Brings messages from outside to a `TopicWriter`. The methods are in the order of their first calls."""

    def listen(self) -> bool:
        """Buffers what nobody else keeps, or waits a tick for it, while no node has answered. May raise `Away`.

        Returns False, without waiting, if the source does not listen now.
        """
        return False

    def ask_cluster(self, admin: BatchClient) -> None:  # noqa: B027
        """Finds out what the source has to know of the cluster. Runs in another thread than `listen`."""

    @abstractmethod
    def open(self, writer: TopicWriter) -> None:
        """Takes the writer. Here or in a later step, the source calls `BridgeRun.ready` once it receives."""

    @abstractmethod
    def step(self) -> None:
        """Passes on what has arrived, or waits a tick for it, and confirms what is stored. May raise `Away`."""

    @abstractmethod
    def finish(self) -> None:
        """Passes on what it still holds, and confirms it, by the job's deadline."""

    @abstractmethod
    def close(self) -> None:
        """Frees everything, and counts the unstored messages that their sender will not repeat as dropped.

        The writer is closed by then, if `open` was called at all.
        """

"""Creates the topics and queues that `zbroker dev` needs for `--mqtt` and `--services`.

These are the MQTT server's topics, and those of the `resources.yaml` that belongs to the services' file. They can only
be created once the nodes run, and the command's main thread is busy with the nodes. So a thread waits for the cluster,
and then does what `zbroker apply` would. It leaves out the users. If a change would lose something, it applies nothing
and warns, since nobody can be asked.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec.structs import replace

from zbroker.base.text import command_line
from zbroker.cli.terminal import print_error, print_info
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import NotReady, ZBrokerError
from zbroker.node.config.cluster_folders import RESOURCES
from zbroker.node.config.paths import SHARED
from zbroker.operations.deploy.resources.apply import Application, read_present
from zbroker.operations.deploy.resources.changes import interim
from zbroker.operations.deploy.resources.file import Resources, read_resources
from zbroker.shared.mqtt.routes import Route

START_S = 120.0
POLL_S = 0.1


def find_resources(services: Path | None, mqtt_routes: Sequence[Route] | None = None) -> Resources | None:
    """Returns the topics and queues beside a services' file, or beside the `shared` folder that has that file.

    Args:
        mqtt_routes: None if there is no MQTT server, whose topics are wanted otherwise.
    """
    wanted = Resources(Path(RESOURCES))
    if services is not None:
        is_shared = services.absolute().parent.name == SHARED
        file = services.absolute().parent.parent / RESOURCES if is_shared else services.with_name(RESOURCES)
        wanted = read_resources(file) if file.exists() else Resources(file)
    wanted = replace(wanted, users=None, mqtt_routes=mqtt_routes)  # the services use the cluster's key
    return None if wanted.is_empty else wanted


def apply_soon(wanted: Resources, servers: str, nodes: int, key: Path | None, then: Callable[[], None]) -> None:
    """Applies topics and queues in a thread, once all nodes have joined. Calls `then` even if that has failed."""

    def run() -> None:
        try:
            with BatchClient(servers, START_S, key=key or "") as client:
                _wait_for_nodes(client, nodes)
                _apply(client, wanted)
        except ZBrokerError as error:
            what = f"{wanted.path} is not applied" if wanted.path.exists() else "the MQTT server lacks its topics"
            print_error(f"{what}: {error}")
        then()

    threading.Thread(target=run, name="resources", daemon=True).start()


def _wait_for_nodes(client: BatchClient, nodes: int) -> None:
    deadline = time.monotonic() + START_S
    while sum(node.alive for node in client.cluster().nodes) < nodes:
        if time.monotonic() > deadline:
            raise NotReady("not all nodes have joined the cluster")
        time.sleep(POLL_S)


def _apply(client: BatchClient, wanted: Resources) -> None:
    present = read_present(client, wanted)
    application = Application(interim(wanted, present), present, None, client, is_first=False)
    if risks := application.changes.risks:
        command = command_line("apply", wanted.path)
        print_error(f"{wanted.path} is not applied. {' '.join(risks)} To accept that, run `{command}`", "warning")
        return
    application.run(client, print_info)
    for line in application.changes.lines:
        print_info(line)

"""Saves the names of the stopped services, and stops them again in a restored cluster.

A new cluster would run every service in its nodes' files, even one that an operator had stopped on purpose. A restore
stops these services before it creates any topic, so that none of them acts on the restored records.
"""

from __future__ import annotations

from zbroker.backup.manifest import Manifest
from zbroker.backup.partition_copier import BackupReport
from zbroker.base.text import command_line
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import ClientClosed, Forbidden, WaitTimedOut, ZBrokerError


def save_stops(client: BatchClient, manifest: Manifest, report: BackupReport) -> None:
    """Puts the names of the stopped services into the manifest. If they cannot be read, the saved names stay."""
    try:
        manifest.stopped_services = client.stopped_services()
    except Forbidden:
        pass  # `save_users` reports the missing right
    except ClientClosed:
        raise
    except ZBrokerError as error:
        report.problems.append(f"the names of the stopped services were not saved: {error}")


def restore_stops(client: BatchClient, manifest: Manifest, *, dry_run: bool) -> list[str]:
    """Stops the saved services, unless this is the cluster that was backed up. Returns a note for each service."""
    if not manifest.stopped_services or client.metadata().cluster_id == manifest.cluster_id:
        return []
    notes = []
    for name in manifest.stopped_services:
        outcome = "and would be stopped" if dry_run else _stop(client, name)
        notes.append(f"service {name} was stopped at the time of the backup, {outcome}")
    return notes


def _stop(client: BatchClient, name: str) -> str:
    try:
        client.restore_stop(name)
    except (Forbidden, WaitTimedOut) as error:  # neither may keep the records from returning
        return f"but may run now ({error}); stop it with `{command_line('service stop', name)}`"
    return f"and stays stopped until `{command_line('service start', name)}`"

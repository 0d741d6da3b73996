"""Saves and restores users: their public keys, password hashes, rights and rates. A backup has no secret key.

Users are restored after the topics. Until then, running devices and apps are kept out of the new cluster, and keep
trying.

A restore must not let a removed user in again. So without `--users`, users are restored only into another cluster, by a
restore of all topics, and only if nothing suggests that an earlier restore has added them already.
"""

from __future__ import annotations

from zbroker.backup.advice import RestoreCall
from zbroker.backup.manifest import Manifest
from zbroker.backup.partition_copier import BackupReport
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import ClientClosed, Forbidden, ZBrokerError
from zbroker.protocol.messages import MetadataReply, User
from zbroker.shared.security.rights import has_only_mqtt


def save_users(client: BatchClient, cluster: MetadataReply, manifest: Manifest, report: BackupReport) -> None:
    """Puts the users into the manifest. If they cannot be read, those that it has stay."""
    stays = "stay in the backup as they were" if manifest.users else "were not saved"
    try:
        manifest.users = client.users() if cluster.cluster_keys else []
        manifest.cluster_keys = list(cluster.cluster_keys)
    except Forbidden:
        report.notes.append(f"the users {stays}: that requires the cluster's key, or a user with --admin")
    except ClientClosed:
        raise
    except ZBrokerError as error:
        report.problems.append(f"the users {stays}: {error}")
    report.users = len(manifest.users or ())


def _logins(user: User) -> list[str]:
    """Returns a user's keys, and its password hash with its name: Mosquitto's file may give several users one hash."""
    return [*user.keys, *[f"{user.name}:{user.password_hash}"] * bool(user.password_hash)]


def _names(users: list[User]) -> str:
    return ", ".join(user.name for user in users)


def users_to_restore(
    client: BatchClient, manifest: Manifest, call: RestoreCall, notes: list[str], *, is_repeated: bool
) -> list[User]:
    """Returns the saved users that the cluster lacks. Users that may have been removed return only on request.

    Args:
        notes: gets sentences for the report. They name each user that is left out, and the command that brings it.
        is_repeated: an earlier restore has opened some of the topics.
    """
    cluster = client.metadata()
    is_same_cluster = cluster.cluster_id == manifest.cluster_id
    is_wanted = call.users or not (call.topics or is_same_cluster)
    if manifest.users is None and is_wanted and cluster.cluster_keys:
        notes.append(
            "the backup lacks the users, because it was made by an older zbroker or by a user without --admin; "
            "their key files are refused, so create new key files with `zbroker user add`"
        )
    if not manifest.users:
        return []
    command = f"`{call.again(users=True)}`"
    if not cluster.cluster_keys:
        notes.append(
            f"these users are not restored, since this cluster has no keys: {_names(manifest.users)}; give the nodes "
            f"the saved cluster's key, and run {command}"
        )
        return []
    try:
        present = {user.name: user for user in client.users()}
    except Forbidden:
        if call.users or not is_same_cluster:  # the cluster that was backed up usually has them all
            with_key = call.again(users=True, connection=call.connection | {"key": "cluster.key"})
            notes.append(
                f"these users are not restored, since that needs the cluster's key: {_names(manifest.users)}; "
                f"run `{with_key}`"
            )
        return []
    logins = {login for user in present.values() for login in _logins(user)}
    unknown = [user for user in manifest.users if logins.isdisjoint(_logins(user))]
    taken = [user for user in unknown if _logins(user) and user.name in present]
    if taken and (call.users or not is_same_cluster):  # there, they have been given newer keys
        what = "keys and passwords" if any(user.password_hash for user in taken) else "keys"
        removals = ", ".join(f"`{call.command('user remove', user.name)}`" for user in taken)
        notes.append(
            f"these users exist, and do not get their saved {what}: {_names(taken)}; to restore their {what}, run "
            f"{removals}, and then {command}"
        )
    missing = [user for user in unknown if user.name not in present]
    if not missing:
        return []
    # Only a restore brings a saved key into another cluster. If all such keys were removed since, the users have had
    # more changes than the additions of those that are there now.
    has_saved_key = len(unknown) < len(manifest.users)
    if call.users:
        notes.append(f"--users restores these users, with their saved keys: {_names(missing)}")
    elif is_same_cluster or has_saved_key or (is_repeated and client.users_version() > len(present)):
        notes.append(
            f"these saved users may have been removed on purpose, and are not restored: {_names(missing)}; if an "
            f"interruption has left them out, or you want them all back, run {command}"
        )
        return []
    elif call.topics:
        notes.append(
            f"--topic restores no users, so these cannot log in: {_names(missing)}; to restore them, run {command}"
        )
        return []
    if set(cluster.cluster_keys).isdisjoint(manifest.cluster_keys) and not all(map(has_only_mqtt, missing)):
        notes.append(
            "this cluster has another key than the saved one, so each key file needs "
            "`zbroker key refresh FILE --key cluster.key`"
        )
    return missing

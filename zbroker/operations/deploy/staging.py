"""Copies and installs a node's next release on its machine, beside the running release, and checks it there.

A *release* is a node's files, its systemd unit and its *environment*, the virtual environment with zbroker and its
dependencies. A deployment does this *staging* on all machines that change before it touches any node. So a package that
cannot be installed, or a configuration that fails its check, ends it while the cluster is still unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from zbroker.data.bridge.settings import without_passwords
from zbroker.operations.deploy.model import Contents, DeployError
from zbroker.operations.deploy.package import Package
from zbroker.operations.deploy.plan import Node, downgrade_error
from zbroker.operations.deploy.ssh import Session


def stage(session: Session, node: Node, package: Package | None, contents: Contents) -> None:
    """Stages a node's files and environment. A rollback has no package."""
    release = node.release
    environment = release.environment
    is_installed = session.call("prepare", environment.path)
    session.upload(node.files, contents)
    session.upload(release.files, contents)
    if is_installed:
        return
    if package is None:
        raise DeployError(
            f"{session.label}: the previous environment {environment.path} is gone, or was made for another Python; "
            "undo your edit in the folder, and deploy it"
        )
    session.upload(package.wheels, contents)
    arguments = package.pip_arguments(environment, release.files)
    try:
        session.call("install", environment.path, {**release.files, **package.wheels}, arguments)
    except DeployError as error:
        if "No space left" in str(error):
            raise DeployError(f"{session.label}: the packages do not fit; free space in /opt and /tmp there") from None
        raise DeployError(
            f"{_without_secrets(str(error))}\nThe packages could not be installed. Check the names and versions "
            "in requirements.txt, if you have that file. A machine without internet needs "
            "--package with a folder that has all wheels for its processor and its Python."
        ) from None


def _without_secrets(output: str) -> str:
    """Returns pip's output without the passwords and queries of URLs. A query may hold a token or a signature."""
    return re.sub(r"(/[^\s?]*\?)\S+", r"\1***", without_passwords(output))


def check_environment(session: Session, node: Node, level: int | None, *, is_rollback: bool) -> Iterator[str]:
    """Checks that a node may use its new environment in a cluster with a feature level. Yields warnings."""
    if not node.changes_environment:
        return
    new = session.call("describe", node.release.environment.path)
    if level is not None and new["level"] < level:
        raise DeployError(
            f"the cluster uses feature level {level}, and the package for {node.name} supports only level "
            f"{new['level']}. The level never decreases; deploy the folder with a newer package"
        )
    if node.record.current is None or not session.call("prepare", node.record.current.environment.path):
        return
    current = node.record.current.environment
    old = session.call("describe", current.path)
    if new["level"] < old["level"] and not is_rollback:
        raise downgrade_error(node.name, f"feature level {old['level']}", f"level {new['level']}")
    if new["level"] < old["level"] and level is None:
        yield f"the cluster's feature level is unknown; {node.name} will not start if it is above {new['level']}"
    if not current.requirements and (lost := sorted(set(old["requested"]) - set(new["packages"]))):
        yield (
            f"{node.name}'s new environment lacks these packages of {current.path}: {', '.join(lost)}. If your "
            "programs import any of them, list those in shared/requirements.txt"
        )


def check_files(session: Session, node: Node, apps: Sequence[str]) -> Iterator[str]:
    """Runs `config check` on a node's staged files, and checks apps against their stored state. Yields warnings."""
    options = [f"--app={app}" for app in apps]
    status, output = session.call("check", node.name, node.release.files, node.release.environment.path, options)
    if status:
        raise DeployError(f"the check has failed on {node.name}:\n{output.replace('zbroker: error: ', '')}")
    for line in output.splitlines():
        yield f"{node.name}: {line.removeprefix('zbroker: warning: ')}"

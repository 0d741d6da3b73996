"""Runs `zbroker cluster deploy`, which makes a cluster's machines match a folder on this computer.

It reads the folder, connects to the machines by ssh and locks them, and looks at what they have (`survey`). It then
makes a plan (`plan`), shows it, and asks about its risks. Up to here no node is changed, and a dry run ends. `rollout`
carries the plan out, and the cluster's remaining findings are reported. A rollback takes the same steps, with each
node's previous files and packages in place of the folder's.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from zbroker.client.empty_nodes import rebalance_hint
from zbroker.node.config.cluster_folders import RESOURCES, by_machine, unit_name
from zbroker.operations.deploy import survey, watch
from zbroker.operations.deploy.folder import Folder
from zbroker.operations.deploy.model import Contents, DeployError, Terminal, digest_of
from zbroker.operations.deploy.outline import Outline, outline_if_valid
from zbroker.operations.deploy.package import Package, read_package
from zbroker.operations.deploy.plan import Node, Plan, choose_serial, describe, make_plan, omission_risks
from zbroker.operations.deploy.provision import Provision
from zbroker.operations.deploy.rollout import Rollout
from zbroker.operations.deploy.ssh import Session
from zbroker.shared.topics import did_you_mean
from zbroker.streams.admin import AppAdmin


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The command's arguments."""

    folder: Path
    nodes: Sequence[str]
    package: Path | None
    ssh_config: Path | None
    dry_run: bool
    rollback: bool
    wait: float


class Deployment:
    """A run of the command. If `run` raises, `aftermath` describes the state of the machines."""

    def __init__(self, options: Options, terminal: Terminal) -> None:
        self._options = options
        self._terminal = terminal
        self._contents = Contents()
        self._sessions: dict[str, Session] = {}
        self._stopped: dict[str, set[str]] = {}
        self._rollout: Rollout | None = None

    def run(self) -> None:
        """Makes the machines match the folder, or their previous deployment."""
        folder = Folder(self._options.folder, self._contents)
        provision = None if self._options.rollback else Provision(folder, self._contents, self._terminal)
        package = None if self._options.rollback else self._read_package()
        for path, place in folder.misplaced():
            self._terminal.warn(f"{path} is not deployed; the machines get {place}")
        with contextlib.ExitStack() as stack:
            self._connect(folder, stack)
            found = self._look(folder)
            extras = provision.wanted.reader_extras if provision else frozenset()
            nodes = self._pair(folder, package, found, extras)
            # The key of a running node works both before and after one step of a rotation.
            keys = [node.found.key for node in nodes if node.is_running and node.found]
            key = keys[0] if keys else nodes[0].wanted.key
            admin = stack.enter_context(AppAdmin([str(address) for address in folder.nodes.values()], key=key or ""))
            may_answer = any(node.is_running for node in nodes) or len(nodes) < len(folder.nodes)
            before = watch.read_health(admin) if may_answer else watch.Health()
            if provision and not provision.wanted.is_empty:
                installed = {path for each in found.values() for path in each.files}
                provision.preview(admin if before.has_controller else None, installed)
                nodes = self._pair(folder, package, found, extras)  # with the keys of new services
            for name in sorted({name for node in nodes for name in node.release.left_out}):
                self._terminal.warn(
                    f"the service {name} is left out until its key exists; list its user in {RESOURCES}"
                )
            live = before.live_nodes if before.has_controller else None
            plan = make_plan(nodes, self._contents, is_rollback=package is None, live=live)
            watch.check_cluster(plan, nodes, before)
            outage = watch.foreseen_outage(plan, before)
            questions = folder.questions if package else []
            questions += omission_risks(plan, self._omitted(folder))
            self._present(plan, provision, before, [*questions, *plan.questions, *outage])
            if self._options.dry_run:
                return
            self._rollout = Rollout(
                plan=plan,
                package=package,
                provision=provision,
                sessions=self._sessions,
                contents=self._contents,
                admin=admin,
                before=before,
                terminal=self._terminal,
                wait_s=self._options.wait,
                accepts_outage=bool(outage),
                stopped=self._stopped,
            )
            self._carry_out(self._rollout, folder, nodes)

    def aftermath(self) -> str:
        """Returns what an unfinished run leaves behind, and what to do."""
        if self._rollout is None or not self._rollout.has_changed:
            advice = "Nothing has changed on the nodes."
            if self._rollout and self._rollout.provision and self._rollout.provision.has_changed:
                advice = (
                    f"The nodes' files are unchanged, and {RESOURCES} may be applied in part. Run the command again."
                )
        elif self._options.rollback:
            advice = (
                "The rollback is not finished. Run the command again to finish it, or leave out --rollback to undo it."
            )
        else:
            advice = "The deployment is not finished. Run the command again to finish it, or add --rollback to go back."
        return "\n".join([*self._stopped_apps(), advice])

    def _stopped_apps(self) -> Iterator[str]:
        for app in sorted({app for apps in self._stopped.values() for app in apps}):
            nodes = ", ".join(node for node, apps in self._stopped.items() if app in apps)
            yield f"The app {app} is stopped on {nodes} until a deployment or a rollback finishes."

    def _read_package(self) -> Package:
        wheels = self._options.folder / "wheels"
        default = wheels if any(wheels.glob("*.whl")) else None
        return read_package(self._options.package or default, self._contents)

    def _connect(self, folder: Folder, stack: contextlib.ExitStack) -> None:
        chosen = set(self._options.nodes or folder.nodes)
        for name in sorted(chosen - set(folder.nodes)):
            raise DeployError(f"node {name!r} is not among the cluster's nodes{did_you_mean(name, list(folder.nodes))}")
        default = folder.path / "ssh_config"
        ssh_config = self._options.ssh_config or (default if default.exists() else None)
        passwords: list[str] = []
        for machine in by_machine(list(folder.nodes.items())):
            names = [name for name, _ in machine]
            is_chosen = not chosen.isdisjoint(names)
            host = machine[0][1].host
            session = Session(host, f"{', '.join(names)} ({host})", ssh_config)
            stack.callback(session.close)
            try:
                session.log_in(passwords, self._terminal.ask_password)
            except DeployError as error:
                if not is_chosen:
                    continue
                others = " ".join(f"--node {name}" for name in sorted(chosen - set(names)))
                advice = f"\nTo deploy without this machine, use {others}." if others else ""
                raise DeployError(f"{error}{advice}") from None
            # Also without changes there, or two runs with --node could restart two voters at once.
            if not session.call("try_lock"):
                self._terminal.say(f"waiting for another deployment on {session.label}")
                session.call("lock")
            if is_chosen:
                self._check_other_nodes(session, names, installed=session.call("check_machine"))
                self._sessions |= dict.fromkeys(names, session)

    def _check_other_nodes(self, session: Session, names: Sequence[str], installed: Sequence[str]) -> None:
        for other in sorted(set(installed) - set(names)):
            problem = (
                f"{session.label} has the node {other}, which the folder does not place there. If that node has left "
                f"the cluster, run `sudo systemctl disable --now {unit_name(other)}` on the machine"
            )
            if not set(names) <= set(installed):
                raise DeployError(f"a node cannot be renamed: {problem}")
            self._terminal.warn(problem)

    def _look(self, folder: Folder) -> dict[str, survey.Installation]:
        found = {name: survey.look(session, name, folder, self._contents) for name, session in self._sessions.items()}
        self._stopped = {name: set(each.record.stopped_apps) for name, each in found.items()}
        for line in self._stopped_apps():
            self._terminal.say(line)
        return found

    def _pair(
        self, folder: Folder, package: Package | None, found: Mapping[str, survey.Installation], extras: frozenset[str]
    ) -> list[Node]:
        if package is None:
            releases = survey.previous_releases(found)
        else:
            releases = survey.folder_releases(folder, package, found, self._contents, extras)
        return [survey.pair(name, found[name], release, self._contents) for name, release in releases.items()]

    def _omitted(self, folder: Folder) -> dict[str, Outline | None]:
        names = [name for name in folder.nodes if name not in self._sessions]
        return {name: outline_if_valid(name, folder.files[name], self._contents) for name in names}

    def _present(self, plan: Plan, provision: Provision | None, before: watch.Health, risks: list[str]) -> None:
        changes = provision.lines if provision else []
        if provision and changes:
            self._terminal.say("\n  ".join([f"{RESOURCES}:", *changes]))
            risks += provision.risks
        for line in describe(plan):
            self._terminal.say(line)
        for warning in watch.interrupted_runs(plan, before):
            self._terminal.warn(warning)
        if plan.stopped_apps and not before.has_controller:
            risks.append(f"the cluster is down, so the state of {', '.join(plan.stopped_apps)} cannot be checked")
        if self._options.dry_run:
            for risk in risks:
                self._terminal.say(risk)
        elif risks:
            self._terminal.confirm(risks)
        if provision and provision.awaits_restore and self._options.dry_run:
            self._terminal.say(provision.restore_advice())
        if not plan.rounds and not changes:
            self._terminal.say("Nothing to do: the machines have these files and packages.")

    def _carry_out(self, rollout: Rollout, folder: Folder, nodes: Sequence[Node]) -> None:
        package = rollout.package
        records = [node.record for node in nodes]
        if rollout.plan.rounds:
            rollout.prepare()
        if package:
            folder.update_copies()
            wheels = {name: file for name, file in package.wheels.items() if name != package.wheel}
            source = digest_of(folder.files, folder.units, package.code, wheels)
            rollout.apply(choose_serial(records, source), source)
        else:
            rollout.apply(max(record.serial for record in records), "")
        _finish({node.name: self._sessions[node.name] for node in nodes}, is_rollback=package is None)
        if rollout.provision and (rollout.plan.rounds or rollout.before.has_controller):
            rollout.provision.apply(rollout.admin, is_last=True)
        self._report(rollout, folder)

    def _report(self, rollout: Rollout, folder: Folder) -> None:
        if rollout.provision and rollout.provision.awaits_restore:  # that is why the services fail
            self._terminal.say(f"The nodes are deployed.\n{rollout.provision.restore_advice()}")
            return
        now = rollout.before
        if rollout.plan.rounds:
            now = rollout.settle(lambda now: not any(each.code.endswith("s_differ") for each in now.findings))
        for finding in now.findings:
            self._terminal.say(f"finding: {finding.sentence}")
            if finding.command:
                self._terminal.say(f"  {finding.command}")
        for name in sorted(watch.recovering_services(now)):
            self._terminal.say(f"The service {name} runs now. Its finding ends within five minutes.")
        for name in sorted(watch.changed_but_stopped(rollout.plan.steps, now)):
            self._terminal.say(f"The service {name} stays stopped; `zbroker service start {name}` starts it.")
        for copy in watch.unsteady_services(rollout.plan.steps, rollout.before, now):
            if copy.last_exit:
                self._terminal.warn(f"the service {copy.name} has exited; see `zbroker service describe {copy.name}`")
        for name in sorted(now.live_nodes - set(folder.nodes)):
            self._terminal.warn(f"{name} is not in the folder, and keeps running; run `zbroker cluster remove {name}`")
        if now.cluster and (hint := rebalance_hint(now.cluster)):
            self._terminal.say(f"{hint}.")
        if skipped := sorted(set(folder.nodes) - set(self._sessions)):
            self._terminal.warn(f"not deployed: {', '.join(skipped)}; deploy again without --node when you can")
        if now.cluster and (level := now.cluster.feature_level):
            supported = min((node.feature_level or 0 for node in now.cluster.nodes), default=0)
            if supported > level and rollout.before.has_controller:
                self._terminal.say("When you are sure that you will not go back, run `zbroker cluster finish-upgrade`.")
        if rollout.plan.rounds or (rollout.provision and rollout.provision.lines):
            self._terminal.say("Deployed." if rollout.package else "Rolled back. The folder still has your changes.")


def _finish(sessions: Mapping[str, Session], *, is_rollback: bool) -> None:
    forgotten = {"previous": None, "source": ""} if is_rollback else {}
    for node, session in sessions.items():
        session.call("remember", node, {"is_finished": True, **forgotten})
    for session in set(sessions.values()):
        session.call("prune")

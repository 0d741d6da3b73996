"""Carries out the plan of `zbroker cluster deploy`, so that a bad change stops at the first machine that shows it.

1. `prepare` *stages* the new files and packages beside the running ones on all machines, and checks them there.
2. `apply` creates the topics and users that new services need, and stops the changed apps on all nodes.
3. For each *round* of the plan, which is one machine or all nodes that are down, it first asks for consent if the
   cluster cannot spare the machine. Then it *switches* the nodes, which installs the files and restarts or reloads
   them. It watches until the nodes are in sync and their services keep running.
4. After the last round, it watches the changed apps and bridges process records (`trial`).

A failure raises `DeployError`, and no switch is undone automatically. Each machine's record of its node says how far
the run has come, so the next run can finish the deployment or roll it back.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait

import msgspec
from msgspec.structs import replace

from zbroker.base.text import command_line
from zbroker.client.records import Finding, ServiceDescription
from zbroker.errors import InvalidRequest, ZBrokerError
from zbroker.operations.deploy import staging, trial, watch
from zbroker.operations.deploy.model import Contents, DeployError, Files, Terminal
from zbroker.operations.deploy.outline import Service, without_services
from zbroker.operations.deploy.package import Package
from zbroker.operations.deploy.plan import Node, Plan, Step, needs_restart_request
from zbroker.operations.deploy.provision import Provision
from zbroker.operations.deploy.ssh import Session
from zbroker.streams.admin import AppAdmin

POLL_S = 0.5
SETTLE_S = 10.0
"""How long the nodes may take to agree on the cluster's state after a change."""


class Rollout(msgspec.Struct, kw_only=True):
    """One run of a plan."""

    plan: Plan
    package: Package | None
    """None in a rollback."""
    provision: Provision | None
    """None in a rollback."""
    sessions: Mapping[str, Session]
    contents: Contents
    admin: AppAdmin
    before: watch.Health
    terminal: Terminal
    wait_s: float
    accepts_outage: bool
    stopped: dict[str, set[str]]
    """The apps that this run or an earlier run has stopped on each node."""
    has_changed: bool = False

    def prepare(self) -> None:
        """Stages and checks everything. The nodes notice nothing."""
        try:
            self._stage_and_check()
        except DeployError:
            # The staged files may have filled the disk that holds the records.
            for session in set(self.sessions.values()):
                with contextlib.suppress(DeployError):
                    session.call("prune_contents")
            raise

    def _stage_and_check(self) -> None:
        self.terminal.say("staging")
        self._each(lambda session, step: staging.stage(session, step.node, self.package, self.contents))
        self.terminal.say("checking")
        self._each(self._check_environment)
        self._each(self._check_files)
        for step in self.plan.steps:
            self._test_urls(step.node)

    def _test_urls(self, node: Node) -> None:
        """Sends from the node's machine, whose way to a mail server may differ from this computer's."""
        untested = set(self.plan.new_urls.get(node.name, ()))
        for name, service in node.wanted.services.items():
            if not (urls := sorted(untested & service.urls)):
                continue
            untested -= service.urls
            self.terminal.say(f"sending a test message of the service {name} from {node.name}")
            try:
                environment = node.release.environment.path
                self.sessions[node.name].call("send_test", node.name, environment, urls, service.variables)
            except DeployError as error:
                cause = str(error).replace("zbroker: error: ", "").replace("zbroker: ", "")
                self.terminal.confirm([f"The test message has failed, so nobody may hear of problems.\n{cause}"])

    def apply(self, serial: int, source: str) -> None:
        """Switches all nodes, as the deployment with a number and a hash."""
        self.has_changed = bool(self.plan.rounds)
        provision = self.provision
        if provision and self.before.has_controller and self.plan.rounds:
            provision.apply(self.admin, is_last=False)
        for step in self.plan.steps:
            self._begin(step.node, serial, source)
        if self.plan.stopped_apps:
            self._stop_apps()
        has_apps = any(service.is_app for service in self._changed_services())
        apps = trial.read_apps(self.admin) if self.before.has_controller and has_apps else {}
        for steps in self.plan.rounds:
            self._confirm_restart(steps)
            self.terminal.say(f"switching {', '.join(step.node.name for step in steps)}")
            began = time.monotonic()
            if provision and not self.before.has_controller and steps is self.plan.rounds[0]:
                self._start_cluster(steps, provision)
            else:
                self._on_machines(steps, self._switch)
            self._watch(steps, began, is_last=False)
            # A service with one copy may start on any node, and only when the last node has its entry.
            if steps is self.plan.rounds[-1]:
                self._watch(self.plan.steps, began, is_last=True)
                self._try_out(apps, began)
            for step in steps:
                self._remember(step.node, unconfirmed=None)

    def settle(self, is_settled: Callable[[watch.Health], bool]) -> watch.Health:
        """Returns the cluster's state as soon as it meets a condition, or after `SETTLE_S`."""
        deadline = time.monotonic() + SETTLE_S
        while not is_settled(now := watch.read_health(self.admin)) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return now

    def _on_machines(self, steps: Sequence[Step], work: Callable[[Session, Sequence[Step]], None]) -> None:
        machines: dict[Session, list[Step]] = {}
        for step in steps:
            machines.setdefault(self.sessions[step.node.name], []).append(step)
        pool = ThreadPoolExecutor(len(machines))
        futures = [pool.submit(work, session, own) for session, own in machines.items()]
        pool.shutdown(wait=False)  # Ctrl-C must not wait for the machines
        wait(futures)
        for future in futures:
            future.result()

    def _each(self, work: Callable[[Session, Step], None]) -> None:
        def work_on_machine(session: Session, steps: Sequence[Step]) -> None:
            for step in steps:
                work(session, step)

        self._on_machines(self.plan.steps, work_on_machine)

    def _remember(self, node: Node, **fields: object) -> None:
        self.sessions[node.name].call("remember", node.name, fields)

    def _check_environment(self, session: Session, step: Step) -> None:
        level = self.before.cluster.feature_level if self.before.cluster else None
        for warning in staging.check_environment(session, step.node, level, is_rollback=self.package is None):
            self.terminal.warn(warning)

    def _check_files(self, session: Session, step: Step) -> None:
        apps = [name for name in step.services if step.node.wanted.services[name].is_app]
        for warning in staging.check_files(session, step.node, apps if self.before.has_controller else []):
            self.terminal.warn(warning)

    def _begin(self, node: Node, serial: int, source: str) -> None:
        record = node.record
        previous = record.previous if record.serial == serial else record.current
        self._remember(node, current=record.current, previous=previous, serial=serial, source=source, is_finished=False)

    def _cancel(self, node: Node) -> None:
        old = node.record
        self._remember(node, previous=old.previous, serial=old.serial, source=old.source, is_finished=old.is_finished)

    def _stop_apps(self) -> None:
        """Stops the apps by removing their entries."""
        apps = self.plan.stopped_apps
        self.terminal.say(f"stopping {', '.join(apps)}; if you interrupt this run, deploy again to start the workers")
        try:
            self._each(lambda session, step: self._set_stopped(session, step.node, apps))
            self._each(self._check_files)
        except DeployError:
            with contextlib.suppress(DeployError):  # `stopped` still names the apps that did not start again
                self._each(lambda session, step: self._set_stopped(session, step.node, ()))
                for step in self.plan.steps:
                    self._cancel(step.node)
                self.has_changed = False
            raise

    def _set_stopped(self, session: Session, node: Node, apps: Sequence[str]) -> None:
        services = [
            each for old in node.outlines for name, each in old.services.items() if name in self.plan.stopped_apps
        ]
        if not services:
            return
        names = {*apps, *node.record.stopped_apps}
        files = without_services(_running_files(node), names, self.contents)
        session.upload(files, self.contents)
        self.stopped[node.name] |= names
        seconds = max(service.stop_timeout_s for service in services) + self.wait_s
        session.call("set_stopped_apps", node.name, files, sorted(names), seconds)
        self.stopped[node.name] = names

    def _confirm_restart(self, steps: Sequence[Step]) -> None:
        if self.accepts_outage:
            return
        now = self.settle(lambda now: not watch.restart_risk(steps, now))
        if risk := watch.restart_risk(steps, now):
            self.terminal.confirm([risk, *now.remedies])

    def _switch(self, session: Session, steps: Sequence[Step]) -> None:
        releases = {step.node.name: step.node.release for step in steps}
        restarted = [step.node.name for step in steps if step.restart]
        session.call("switch", releases, restarted, {step.node.name: step.services for step in steps})
        for step in steps:
            started = self.stopped.pop(step.node.name)
            for name in step.services:
                if not step.restart and name not in started and needs_restart_request(step.node, name):
                    self._restart_service(name, step.node.name)

    def _start_cluster(self, steps: Sequence[Step], provision: Provision) -> None:
        """Switches nodes that have no cluster yet. New services start only when their topics and users exist."""
        if provision.wanted.is_empty:
            self._on_machines(steps, self._switch)
            return
        self._on_machines([self._without_new_services(step) for step in steps], self._switch)
        deadline = time.monotonic() + self.wait_s
        while problems := list(watch.node_problems(steps, self.before, watch.read_health(self.admin), is_last=False)):
            if time.monotonic() > deadline:
                raise self._not_ready(steps, problems)
            time.sleep(POLL_S)
        provision.apply(self.admin, is_last=False)

        def reload(session: Session, own: Sequence[Step]) -> None:
            releases = {step.node.name: step.node.release for step in own}
            session.call("switch", releases, [], {step.node.name: step.services for step in own})

        self._on_machines(steps, reload)

    def _without_new_services(self, step: Step) -> Step:
        node = step.node
        new = set(node.wanted.services).difference(*(old.services for old in node.outlines))
        files = without_services(node.release.files, new, self.contents)
        self.sessions[node.name].upload(files, self.contents)
        node = replace(node, release=replace(node.release, files=files))
        return Step(node, step.restart, tuple(name for name in step.services if name not in new))

    def _restart_service(self, name: str, node: str) -> None:
        try:
            self.admin.restart_service(name, node)
        except InvalidRequest:
            states = {copy.state for copy in self.admin.describe_service(name) if copy.node == node}
            if not states <= {"standby", "stopping", "stopped"}:
                raise

    def _watch(self, steps: Sequence[Step], began: float, *, is_last: bool) -> None:
        deadline = time.monotonic() + self.wait_s
        first = watch.read_health(self.admin)
        was_well = False
        while True:
            time.sleep(POLL_S)
            now = watch.read_health(self.admin)
            self._check_parts(watch.failing_parts(self.before, now) if self.before.has_controller else [])
            problems = list(watch.node_problems(steps, self.before, now, is_last=is_last))
            unsteady = watch.unsteady_services(steps, self.before, now)
            failed = [copy for copy in unsteady if watch.keeps_exiting(copy, first)]
            failed += watch.moved_after_failing(steps, self.before, now, time.monotonic() - began)
            if not any(step.node.record.current for step in self.plan.steps) and not self.before.has_controller:
                # The services of a rebuilt cluster fail until a restore has brought their users back.
                unsteady = [copy for copy in unsteady if not copy.last_exit]
                failed = []
            is_well = not (problems or unsteady or failed)
            if is_well and was_well:
                return
            was_well = is_well
            if failed and now.has_controller:
                raise DeployError("\n".join(map(self._last_output, failed)))
            if not is_well and time.monotonic() > deadline:
                raise self._not_ready(steps, [*problems, *map(self._last_output, unsteady)])

    def _not_ready(self, steps: Sequence[Step], problems: Sequence[str]) -> DeployError:
        now = watch.read_health(self.admin)
        heading = f"the nodes are not ready after {self.wait_s:g} s (see --wait):"
        down = [step.node.name for step in steps if step.node.name not in now.live_nodes]
        logs = [self.sessions[name].call("journal", name) for name in down]
        return DeployError("\n".join([heading, *problems, *logs, *now.remedies]))

    def _changed_services(self) -> list[Service]:
        services = (step.node.wanted.services[name] for step in self.plan.steps for name in step.services)
        return [service for service in services if not service.is_scheduled]

    def _try_out(self, stopped: trial.Apps, switched: float) -> None:
        """Watches the changed apps and bridges until they have worked, have stayed idle, or cause a finding."""
        has_apps = any(service.is_app for service in self._changed_services())
        has_bridges = any(service.may_fail_inside for service in self._changed_services())
        if self.provision is None or self.provision.awaits_restore or not (has_apps or has_bridges):
            return
        began = time.monotonic()
        while True:
            done = trial.progress(stopped, trial.read_apps(self.admin)) if has_apps else {}
            # An older finding counts only if records have failed in the new workers too.
            erring = [app for app, stages in done.items() if any(counts.failed for counts in stages)]
            self._check_parts(watch.failing_parts(self.before, watch.read_health(self.admin), erring))
            if time.monotonic() - began >= trial.duration(done, has_uncounted=has_bridges or not done):
                break
            time.sleep(POLL_S)
        self._watch(self.plan.steps, switched, is_last=True)  # an app without `on_error` exits if its function raises
        for app in sorted(app for app, stages in done.items() if not any(map(any, stages))):
            self.terminal.say(f"The app {app} has had no record yet. If records fail later, that is a finding.")
        for app in trial.without_success(done):
            show = command_line("app show", app)
            self.terminal.say(f"A pipeline of the app {app} has set aside every record so far. `{show}` says why.")

    def _check_parts(self, findings: Sequence[Finding]) -> None:
        if findings and self.package is not None:  # a rollback has nothing better to return to
            raise DeployError("\n".join(f"{each.sentence}\n  {each.command}".rstrip() for each in findings))

    def _last_output(self, copy: ServiceDescription) -> str:
        lines = [f"the service {copy.name} does not keep running on {copy.node}: {copy.last_exit or copy.state}"]
        with contextlib.suppress(ZBrokerError):
            for each in self.admin.describe_service(copy.name):
                if each.node == copy.node:
                    lines += each.output[-20:]
        return "\n    ".join(lines)


def _running_files(node: Node) -> Files:
    """Returns a node's present files. A reload needs valid files, so the record replaces what is missing or broken."""
    recorded = node.record.current.files if node.record.current else {}
    return {**recorded, **node.files} if node.found else recorded

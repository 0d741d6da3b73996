"""Turns what the cluster answers into problems. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from zbroker.client.records import ClusterDescription


class ProblemId(NamedTuple):
    """What makes a problem the same problem over time, and for all copies of the command.

    Attributes:
        code: a finding's code, or one of the codes below.
        subject: the finding's subject, or a topic.
        key: for `SILENT`, the records' key as text.
    """

    code: str
    subject: str = ""
    key: str = ""


SILENT = "silent"
UNREADABLE = "unreadable"
UNAVAILABLE = ProblemId("unavailable")
"""No node answers, or there is no majority. An outage that is each in turn is one problem."""
NOT_ADMIN = ProblemId("not_admin")


def watch_id(code: str, topic: str) -> ProblemId:
    """Returns the name under which the ledger notes that a copy watches a topic for `SILENT` or `UNREADABLE`."""
    return ProblemId("watched", topic, code)


class Problem(NamedTuple):
    """A problem in words. `unhealthy` is as in a finding."""

    sentence: str
    command: str = ""
    unhealthy: bool = True


class Observation(NamedTuple):
    """The problems at one moment.

    Attributes:
        covers: whether a problem would be among `problems` if it existed. Nothing is known about the others.
    """

    problems: Mapping[ProblemId, Problem]
    covers: Callable[[ProblemId], bool]

    @property
    def is_well(self) -> bool:
        """Whether no problem is unhealthy."""
        return not any(problem.unhealthy for problem in self.problems.values())


def combine(observations: Iterable[Observation]) -> Observation:
    """Returns one observation with everything that several observations know."""
    parts = list(observations)
    problems = {name: problem for part in parts for name, problem in part.problems.items()}
    return Observation(problems, lambda name: any(part.covers(name) for part in parts))


def observe_outage(reason: str) -> Observation:
    """Returns the observation of a cluster that did not answer."""
    return _unavailable(Problem(f"no node answers: {reason}"))


def observe_cluster(cluster: ClusterDescription, *, expects_findings: bool) -> Observation:
    """Returns the problems in a cluster's description.

    Without a controller the findings are incomplete, and most of them follow from the outage. So they neither begin
    nor end.
    """
    if cluster.controller is None:
        return _unavailable(_no_majority(cluster))
    if not expects_findings:
        return Observation({}, lambda name: name == UNAVAILABLE)
    if not has_findings(cluster):
        problem = Problem("the key of `zbroker notify` is no longer an administrator's, so findings are not reported")
        return Observation({NOT_ADMIN: problem}, lambda name: name == UNAVAILABLE)
    problems = {
        ProblemId(finding.code, finding.subject): Problem(finding.sentence, finding.command, finding.unhealthy)
        for finding in cluster.findings
    }
    return Observation(problems, lambda name: name.code not in (SILENT, UNREADABLE))


def observe_topic(topic: str, refusal: str) -> Observation:
    """Returns the observation of a topic that is to be read. `refusal` is why it cannot be, or empty."""
    unreadable = ProblemId(UNREADABLE, topic)
    problems = {}
    if refusal:
        problems[unreadable] = Problem(f"`zbroker notify` cannot read topic {topic}: {refusal}")
    return Observation(problems, lambda name: name == unreadable)


def has_findings(cluster: ClusterDescription) -> bool:
    """Returns whether the node has included its findings. Like `can_lose`, they are only for administrators."""
    return cluster.can_lose is not None


def _no_majority(cluster: ClusterDescription) -> Problem:
    sentence = "the cluster has no majority"
    causes = [finding for finding in cluster.findings if finding.code in ("no_controller", "waiting")]
    if not causes:
        return Problem(f"{sentence}: too few of its voters are up to elect a controller")
    return Problem(f"{sentence}: {causes[0].sentence}", causes[0].command)


def _unavailable(problem: Problem) -> Observation:
    return Observation({UNAVAILABLE: problem}, lambda name: name == UNAVAILABLE)

"""Turns what the cluster answers into the problems that `zbroker notify` reports. Pure.

Each look at the cluster, a topic or a URL gives an `Observation`. It has the problems that were seen, and also says
which problems could have been seen. So a problem that cannot be checked during an outage is not taken for solved.

A problem that an observation could have seen is *covered* by it. A *copy* is one of several processes of the command
that run at once, and the *ledger* is their shared list of what each URL was last told (`tracker`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from zbroker.base.service_reports import WAITING_MAX_S
from zbroker.client.causes import group_by_cause
from zbroker.client.reachability import unreachable_nodes
from zbroker.operations.notify.reporting_nodes import ReportingNodes

if TYPE_CHECKING:
    from zbroker.client.records import ClusterDescription, Finding, ServiceDescription


class ProblemId(NamedTuple):
    """What makes a problem the same problem over time, and for all copies of the command.

    Attributes:
        code: a finding's code, or one of the codes below.
        subject: the finding's subject, a topic, a node, or a URL's id.
        key: for `SILENT` and `ALARM`, the records' key as text.
    """

    code: str
    subject: str = ""
    key: str = ""


SILENT = "silent"
WHOLE_TOPIC = "\0"
"""The key of a silent topic that has no known key. No real key has this text."""
ALARM = "alarm"
"""A row of a view."""
NOT_CURRENT = "not_current"
TOO_MANY_ROWS = "too_many_rows"
VIEW_CODES = (ALARM, NOT_CURRENT, TOO_MANY_ROWS)
UNREADABLE = "unreadable"
UNREACHABLE = "unreachable"
UNDELIVERED = "undelivered"
BAD_URL = "bad_url"
SERVICE_WAITING = "service_waiting"
URL_CODES = (UNDELIVERED, BAD_URL)
"""Problems whose subject is a URL's id."""
WATCHED_CODES = (SILENT, UNREADABLE, *VIEW_CODES, *URL_CODES)
"""Problems that only a copy with the option or the URL can see."""
LOCAL_CODES = (UNREACHABLE, UNDELIVERED, UNREADABLE)
"""Problems that a copy may have while another copy does not."""
UNAVAILABLE = ProblemId("unavailable")
"""No node answers, or there is no majority. An outage that is each in turn is one problem."""
NOT_ADMIN = ProblemId("not_admin")


def watch_id(code: str, subject: str) -> ProblemId:
    """Returns the name under which the ledger records that a copy watches a subject for one of `WATCHED_CODES`."""
    return ProblemId("watched", subject, code)


class Problem(NamedTuple):
    """A problem in words.

    Attributes:
        unhealthy: as in a finding.
        age_s: how long it lasts before it can be seen.
        is_age_known: whether its beginning was seen, even if the last observation did not cover it.
        cause: the problem of the same observation that explains this problem.
        failed_jobs: a queue's dead or lost jobs; 0 if the finding does not state them.
        refused_key: the key whose records an app or a bridge sets aside; empty if the finding names none.
    """

    sentence: str
    command: str = ""
    unhealthy: bool = True
    age_s: float = 0.0
    is_age_known: bool = False
    cause: ProblemId | None = None
    failed_jobs: int = 0
    refused_key: str = ""


class Observation(NamedTuple):
    """The problems at one moment.

    Attributes:
        covers: whether a problem would be among `problems` if it existed. Nothing is known about the others.
        retired: those of the covered problems that are absent only because their subject is no longer watched.
    """

    problems: Mapping[ProblemId, Problem]
    covers: Callable[[ProblemId], bool]
    retired: frozenset[ProblemId] = frozenset()

    @property
    def is_well(self) -> bool:
        """Whether no problem is unhealthy."""
        return not any(problem.unhealthy for problem in self.problems.values())


def combine(observations: Iterable[Observation]) -> Observation:
    """Returns one observation with everything that several observations know."""
    parts = list(observations)
    problems = {name: problem for part in parts for name, problem in part.problems.items()}
    retired = frozenset[ProblemId]().union(*(part.retired for part in parts))
    return Observation(problems, lambda name: any(part.covers(name) for part in parts), retired)


def observe_outage(reason: str) -> Observation:
    """Returns the observation of a cluster that did not answer."""
    return _unavailable(Problem(f"no node answers: {reason}"))


def observe_cluster(
    cluster: ClusterDescription,
    reporting_nodes: ReportingNodes,
    host: str,
    *,
    expects_findings: bool,
    services: Sequence[ServiceDescription] | None = (),
) -> Observation:
    """Returns the problems in a cluster's description, which the copy on `host` has got.

    Without a controller the findings are incomplete, and most of them follow from the outage. So they neither begin
    nor end.
    """
    if cluster.controller is None:
        return _unavailable(_no_majority(cluster))
    have_answered = reporting_nodes.observe(cluster, services)
    problems = {
        ProblemId(UNREACHABLE, node): Problem(sentence)
        for node, sentence in unreachable_nodes(cluster, f"`zbroker notify` on {host}").items()
    }
    knows_findings = expects_findings and has_findings(cluster)
    if knows_findings:
        problems |= _problems_of_findings(cluster, services or ())
    elif expects_findings:
        sentence = "the key of `zbroker notify` is no longer an administrator's, so findings are not reported"
        problems[NOT_ADMIN] = Problem(sentence)

    def covers(name: ProblemId) -> bool:
        if name == UNAVAILABLE:
            return True
        if name.code in WATCHED_CODES or not (knows_findings or name.code == UNREACHABLE):
            return False
        return name == NOT_ADMIN or have_answered(name.code, name.subject)

    return Observation(problems, covers)


def _problems_of_findings(
    cluster: ClusterDescription, services: Sequence[ServiceDescription]
) -> dict[ProblemId, Problem]:
    problems = {}
    for cause, consequences in group_by_cause(cluster, services).items():
        cause_id = ProblemId(cause.code, cause.subject)
        problems[cause_id] = _problem_of(cause, services)
        for one in consequences:
            problems[ProblemId(one.code, one.subject)] = _problem_of(one, services)._replace(cause=cause_id)
    return problems


def _problem_of(finding: Finding, services: Sequence[ServiceDescription]) -> Problem:
    """Returns a finding as a problem. A service's wait has begun long before its finding."""
    problem = Problem(
        finding.sentence, finding.command, finding.unhealthy, failed_jobs=finding.count, refused_key=finding.key
    )
    if finding.code != SERVICE_WAITING:
        return problem
    copies = [copy for copy in services if f"{copy.name}@{copy.node}" == finding.subject]
    waits = [seconds for copy in copies for seconds in copy.waiting.values()]
    return problem._replace(age_s=max([WAITING_MAX_S, *waits]), is_age_known=bool(waits))


def observe_url(url_id: str, failure: str, *, has_worked: bool) -> Observation:
    """Returns the observation of a URL. `failure` is why messages wait, or empty. Only a delivery ends the problem."""
    undelivered = ProblemId(UNDELIVERED, url_id)
    problems = {}
    if failure:
        problems[undelivered] = Problem(failure, "zbroker notify --test", unhealthy=False)
    return Observation(problems, lambda name: has_worked and name == undelivered)


def observe_flaw(url_id: str, flaw: str) -> Observation:
    """Returns the observation of a URL's text. `flaw` says which part of the URL has no effect, or is empty."""
    bad_url = ProblemId(BAD_URL, url_id)
    problems = {}
    if flaw:
        problems[bad_url] = Problem(flaw, "zbroker notify --test", unhealthy=False)
    return Observation(problems, lambda name: name == bad_url)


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

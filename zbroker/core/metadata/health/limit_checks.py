"""Finds nearly used-up limits that all users share, such as the number of groups, and names who uses most.

Once such a limit is reached, nobody can create another such thing, although a single device may be to blame. The last
part of each limit is reserved for administrators (`users_share`). The table in `checks` makes these problems findings.

The cluster does not store who has made a queue, topic, group or transactional id. So a name counts for the user whose
right fits it most closely: `robot7-12` for the user with `robot7*`, and not for a user with `*`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from zbroker.core.admin_reserve import users_share
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.core.metadata.health.problem import Problem
from zbroker.protocol.messages import User
from zbroker.shared.lag import LOAD_PREFIX
from zbroker.shared.security.rights import Right

USERS_NAMED_MAX = 3


def limit_used_up(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the limits of which users who are no administrators have little or nothing left."""
    for each in facts.used_limits:
        yield Problem(
            each.what,
            f"{each.what}: {each.used:,} of {each.limit:,} are in use, and from {users_share(each.limit):,} on only "
            f"administrators get more; {each.largest_user}. Delete what is not needed, or take the right away",
            each.command,
        )


def loads_filling(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the topics whose loads have nearly used up a limit, at which further files would be refused.

    `produce --once` keeps a group for each file that it has loaded, and groups are limited.
    """
    for topic, share in facts.crowding_loads.items():
        prefix = f"{LOAD_PREFIX}{topic}:"
        pattern = prefix.replace(".", "[.]")
        yield Problem(
            topic,
            f"the names of `produce --once`, mostly of topic {topic}, have used {share:.0%} of their limit, at which "
            "new files are refused. In the folder where the loads run, the command below lists the names of files that "
            "are gone. Check that list, and delete them with `tr '\\n' '\\0' < gone.txt | xargs -0 zbroker group "
            "delete`. If such a file comes back, it is loaded again",
            f"zbroker group list | sed -n 's/^{pattern}//p' | while IFS= read -r file; "
            f"""do [ -e "$file" ] || printf '%s\\n' "{prefix}$file"; done > gone.txt""",
        )


def largest_user(users: Iterable[User], right: Right, weights: Iterable[tuple[str, int]]) -> str:
    """Returns a clause that says which user has most of a limit.

    Args:
        right: the right that it takes to make one of the things.
        weights: the name of each thing, and how much of the limit it takes.
    """
    holders: dict[str, list[str]] = {}
    for user in users:
        for grant in () if user.admin else getattr(user, right):
            holders.setdefault(grant, []).append(user.name)
    lengths = sorted({len(grant) - 1 for grant in holders if grant.endswith("*")}, reverse=True)
    by_grant: Counter[str] = Counter()
    for name, weight in weights:
        fitting = (name, *(name[:length] + "*" for length in lengths))
        by_grant[next((grant for grant in fitting if grant in holders), "")] += weight
    by_users: Counter[tuple[str, ...]] = Counter()
    for grant, weight in by_grant.items():
        if grant and weight:
            by_users[tuple(sorted(holders[grant]))] += weight
    if not by_users:
        return "administrators have made them"
    names, weight = by_users.most_common(1)[0]
    who = " or ".join(map(repr, names[:USERS_NAMED_MAX]))
    if len(names) > USERS_NAMED_MAX:
        who += " or another with the same right"
    return f"by their names, {weight / by_grant.total():.0%} belong to user {who}"

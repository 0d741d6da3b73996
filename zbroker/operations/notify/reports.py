"""Words the message in which `zbroker notify` tells people about problems that have begun, changed or ended. Pure.

`tracker` decides what there is to tell, and gives one `News` for each problem. A problem is *open* until it has ended.
Its *consequences* are the other problems that it explains, and are listed below it. A *copy* is one of several
processes of the command.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.base.text import escape_text, format_count
from zbroker.base.units import format_duration
from zbroker.operations.notify.messages import Message, make_title
from zbroker.operations.notify.problems import ALARM, UNAVAILABLE, URL_CODES, Problem
from zbroker.operations.notify.tracker import News

LABELS = {
    "began": "Problem",
    "flaps": "Problem again (its end is reported once it has stayed away for {hold})",
    "grew": "Got worse",
    "lasts": "Still a problem",
    "unknown": "Still open, and cannot be checked now",
    "missed": "Happened, and has ended",
    "ended": "Resolved",
    "unwatched": "No longer watched",
}
CONSEQUENCES_SHOWN = 10


def by_urgency(news: Sequence[News]) -> list[News]:
    """Returns news with the open problems first, and among them the unhealthy problems."""
    return sorted(news, key=lambda one: (not one.is_open, not one.problem.unhealthy, one.name))


def report(cluster: str, news: Sequence[News], *, is_retry: bool = False) -> Message:
    """Returns a message that names all the news, which is sorted `by_urgency`."""
    worst = news[0]
    items = [_describe(one, is_retry=is_retry) for one in news]
    stand_in = f"{_label(worst)}: {worst.name.code}. Its text was refused; see the log of zbroker notify"
    message = Message(make_title(cluster, _summary(news)), "success", items, stand_in)
    if not worst.is_open:
        return message
    return message._replace(kind="failure" if worst.problem.unhealthy else "warning")


def _label(news: News) -> str:
    return LABELS[news.kind].format(hold=format_duration(round(news.hold_s * 1000)))


def _summary(news: Sequence[News]) -> str:
    if len(news) == 1:
        (only,) = news
        what = f"{only.name.code} {only.name.subject}".strip()
        if only.name.code in URL_CODES:
            what = only.name.code  # a URL's id tells people nothing
        if only.kind == "unwatched":
            return f"no longer watched: {what}"
        return what if only.is_open else f"resolved: {what}"
    opened = [one for one in news if one.is_open]
    parts = []
    if opened:
        parts.append(format_count(len(opened), "problem"))
    unwatched = sum(one.kind == "unwatched" for one in news)
    if unwatched:
        parts.append(f"{format_count(unwatched, 'problem')} no longer watched")
    if resolved := len(news) - len(opened) - unwatched:
        parts.append(f"{format_count(resolved, 'problem')} resolved")
    return ", ".join(parts)


def _describe(news: News, *, is_retry: bool) -> str:
    sentence = news.problem.sentence
    if news.name.code == ALARM and news.kind == "ended":  # its values are those from before the end
        view = news.name.subject
        sentence = f"{view} no longer has the row {sentence.removeprefix(f'{view}: ')}"
    if news.name == UNAVAILABLE:
        if news.kind == "ended":
            sentence = "the cluster answers again, and has a majority"
        elif news.kind == "missed":
            sentence = "a copy of `zbroker notify` could not reach a majority; its own machine may have been cut off"
        elif is_retry:
            doubt = "a copy of `zbroker notify` may have been cut off, since it could not send either"
            sentence = f"{doubt}. It last saw: {sentence}"
    text = f"{_label(news)}: {escape_text(sentence)}"
    if news.since:
        text += f"\n  began: {news.since}"
    if news.is_open and news.problem.command:
        text += f"\n  {escape_text(news.problem.command)}"
    if news.kind not in ("ended", "unwatched"):
        text += _describe_consequences(news.consequences)
    return text


def _describe_consequences(consequences: Sequence[Problem]) -> str:
    lines = [escape_text(problem.sentence) for problem in consequences[:CONSEQUENCES_SHOWN]]
    if more := len(consequences[CONSEQUENCES_SHOWN:]):
        lines.append(f"{more:,} more, which `zbroker cluster status` lists")
    return "".join(f"\n  also: {line}" for line in lines)

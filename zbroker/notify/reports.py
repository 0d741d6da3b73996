"""Writes the message about problems that have begun or ended. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from zbroker._util.text import escape_text, format_count
from zbroker.notify.messages import Message, make_title
from zbroker.notify.problems import SILENT, UNAVAILABLE
from zbroker.notify.tracker import News

PROBLEMS_SHOWN = 20
LABELS = {
    "began": "Problem",
    "flaps": "Problem again (its end is reported once it stays away)",
    "missed": "Happened, and has ended",
    "ended": "Resolved",
    "unwatched": "No longer watched",
}


def report(cluster: str, news: Sequence[News]) -> Message:
    """Returns one message for all news: open problems first, and among them the unhealthy ones."""
    ordered = sorted(news, key=lambda one: (not _is_open(one), not one.problem.unhealthy, one.name))
    items = [_describe(one) for one in ordered[:PROBLEMS_SHOWN]]
    see_all = ""
    if any(one.name.code != SILENT and _is_open(one) for one in news):
        see_all = "See: zbroker cluster status"
    message = Message(make_title(cluster, _summary(ordered)), "success", items, len(news) - len(items), see_all)
    worst = ordered[0]
    if not _is_open(worst):
        return message
    return message._replace(kind="failure" if worst.problem.unhealthy else "warning")


def _is_open(news: News) -> bool:
    return news.kind in ("began", "flaps")


def _summary(news: Sequence[News]) -> str:
    if len(news) == 1:
        (only,) = news
        what = f"{only.name.code} {only.name.subject}".strip()
        return what if _is_open(only) else f"resolved: {what}"
    opened = [one for one in news if _is_open(one)]
    parts = []
    if opened:
        parts.append(format_count(len(opened), "problem"))
    if resolved := len(news) - len(opened):
        parts.append(f"{format_count(resolved, 'problem')} resolved")
    return ", ".join(parts)


def _describe(news: News) -> str:
    sentence = news.problem.sentence
    if news.kind == "ended" and news.name == UNAVAILABLE:
        sentence = "the cluster answers again, and has a majority"
    text = f"{LABELS[news.kind]}: {escape_text(sentence)}"
    if _is_open(news) and news.problem.command:
        text += f"\n  {escape_text(news.problem.command)}"
    return text

"""Finds the statements that drivers send around their queries, and that the server answers itself. Pure.

PostgreSQL's drivers send `begin`, `set`, `show`, `deallocate` and the like, and expect PostgreSQL's answers. These
*commands* concern the connection, so they do not go to the user's database as a query does. Only a query inside one, as
in `declare`, goes there. A command's *tag* is the text of the CommandComplete message that answers it.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from zbroker.gateways.sql.pg_types import TEXT, Column
from zbroker.gateways.sql.settings import SHOWN, setting_named
from zbroker.gateways.sql.sql_text import name_in

_TAGS = {
    "": "",
    "begin": "BEGIN",
    "start": "START TRANSACTION",
    "commit": "COMMIT",
    "end": "COMMIT",
    "rollback": "ROLLBACK",
    "abort": "ROLLBACK",
    "savepoint": "SAVEPOINT",
    "release": "RELEASE",
    "set": "SET",
    "reset": "RESET",
    "discard": "DISCARD ALL",
    "deallocate": "DEALLOCATE",
    "close": "CLOSE CURSOR",
    "unlisten": "UNLISTEN",
}
"""The statements that are commands, whatever follows their first words."""
_OTHER_TAGS = {
    "show": "SHOW",
    "set_config": "SELECT 1",
    "declare": "DECLARE CURSOR",
    "fetch": "FETCH",
    "create": "CREATE VIEW",
    "drop": "DROP VIEW",
}
_NAME = r'(?P<name>\w{1,255}|"(?:[^"]|""){1,255}")'
_FORMS = {
    "declare": rf"\s+{_NAME}\s+(?:no\s+scroll\s+)?cursor\s+(?:without\s+hold\s+)?for\b(?P<rest>.*)",
    "fetch": rf"(?:\s+forward)?(?:\s+(?P<rest>[1-9][0-9]{{0,17}}|all|next))?(?:\s+(?:from|in))?\s+{_NAME}",
    "create": rf"\s+temp(?:orary)?\s+view\s+{_NAME}\s+as\b(?P<rest>.*)",
    "drop": rf"\s+view\s+(?P<rest>if\s+exists\s+)?{_NAME}",
}
_SET_CONFIG = re.compile(
    r"select\s+(?:pg_catalog\.)?set_config\(\s*'([\w.]+)'\s*,\s*('[^']*')\s*,\s*(true|false)\s*\)", re.IGNORECASE
)
_LAST_NAME = re.compile(r'"(?:[^"]|"")*"\Z|\w*\Z')


class Command(NamedTuple):
    """A statement that is not a query.

    Attributes:
        word: its first word, in lower case; `set_config` for a `select` of only that function.
        rest: the other words. Of `declare` and `create`, only the query, and of `fetch`, only the count.
        name: the cursor, view, savepoint, prepared statement or setting that it is about.
    """

    word: str
    rest: str
    name: str

    @property
    def tag(self) -> str:
        """What the client is told when the command is done."""
        return "DEALLOCATE ALL" if self.word == "deallocate" and self.is_for_all else (_TAGS | _OTHER_TAGS)[self.word]

    @property
    def columns(self) -> list[Column]:
        """The columns of its result. Those of `fetch` are its cursor's."""
        name = {"show": self.name, "set_config": self.word}.get(self.word)
        return [Column(name, TEXT.oid)] if name else []

    @property
    def is_for_all(self) -> bool:
        """Whether it has `all` in the place of a name or a count."""
        return self.rest.lower() in ("all", "prepare all")

    @property
    def is_local(self) -> bool:
        """Whether it sets something only until the transaction ends."""
        return self.word in ("set", "set_config") and self.rest.lower().startswith("local ")

    @property
    def ends_transaction(self) -> bool:
        """Whether it is `commit` or `rollback`, and not a rollback to a savepoint."""
        return self.tag in ("COMMIT", "ROLLBACK") and "to" not in self.rest.lower().split()


def parse_command(sql: str) -> Command | None:
    """Returns the command in a statement; None for a statement that the database has to see.

    >>> parse_command('FETCH FORWARD 10 FROM "Ovens"')
    Command(word='fetch', rest='10', name='Ovens')
    """
    word, *others = sql.split() or [""]
    word, rest = word.lower(), " ".join(others)
    if word in _FORMS:
        found = re.fullmatch(word + _FORMS[word], sql, re.IGNORECASE | re.DOTALL)
        return Command(word, (found["rest"] or "").strip(), name_in(found["name"])) if found else None
    if found := _SET_CONFIG.fullmatch(sql):
        scope = "local" if found[3].lower() == "true" else "session"
        return Command("set_config", f"{scope} {found[1]} = {found[2]}", setting_named(found[1]))
    if word == "reset" or (word == "show" and setting_named(rest) in SHOWN):
        return Command(word, rest, setting_named(rest))
    if word not in _TAGS:
        return None
    last = _LAST_NAME.search(rest[-512:])
    return Command(word, rest, name_in(last[0]) if last else "")

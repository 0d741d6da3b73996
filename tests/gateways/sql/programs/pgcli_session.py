"""Connects pgcli to the URL in the first argument, enters some commands, and prints their rows as JSON."""

import json
import sys

from pgcli.completion_refresher import CompletionRefresher
from pgcli.main import PGCli
from pgcli.pgcompleter import PGCompleter
from prompt_toolkit.document import Document

cli = PGCli()
cli.connect_uri(sys.argv[1])
found = {}
for command in (r"\dt", r"\dt+", r"\d", r"\d ovens", r"\l", r"\dn", "select * from ovens"):
    for _title, rows, *_ in cli.pgexecute.run(command, cli.pgspecial):
        found[command] = list(rows)

# At its start, pgcli does this in a thread, whose errors would end up on the screen.
completer = PGCompleter(smart_completion=True)
for refresh in CompletionRefresher.refreshers.values():
    refresh(completer, cli.pgexecute)
typed = Document("select * from ovens where cels")
found["completions"] = [one.text for one in completer.get_completions(typed, None) if one.display_meta_text == "column"]
print(json.dumps(found, default=str))

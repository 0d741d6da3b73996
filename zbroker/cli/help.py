"""What commands share for `--help`: its names, its examples, and options under headings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import click

HELP_OPTIONS = ["-h", "--help"]


def epilog(*examples: str) -> str:
    """Returns the end of a command's help: examples of its use."""
    title = "Example:" if len(examples) == 1 else "Examples:"
    return "\n".join(["\b", title, *(f"  {example}" for example in examples)])


def trial_context(command: click.Command) -> click.Context:
    """Returns a context in which a command's arguments can be parsed without running it.

    Click caches a command's help option from its first context, so this context needs the names too.
    """
    return click.Context(command, resilient_parsing=True, help_option_names=HELP_OPTIONS)


class SectionedCommand(click.Command):
    """A command whose help lists its options under headings.

    Args:
        sections: each heading with its options. The remaining options come last.
    """

    def __init__(self, *arguments: Any, sections: Mapping[str, Sequence[str]], **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self._sections = sections

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        options = [param for param in self.get_params(ctx) if isinstance(param, click.Option)]
        rows = {option.opts[0]: row for option in options if (row := option.get_help_record(ctx))}
        sections = {heading: [rows.pop(name) for name in names] for heading, names in self._sections.items()}
        sections["Other options"] = list(rows.values())
        for heading, listed in sections.items():
            with formatter.section(heading):
                formatter.write_dl(listed)

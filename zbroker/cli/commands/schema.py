"""`zbroker schema`: infers, sets, shows, checks and removes the schemas of topics."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import click

from zbroker._util.text import command_line
from zbroker.cli.errors import CommandGroup
from zbroker.cli.parsing import TopicName, epilog, json_option, with_admin
from zbroker.cli.terminal import log_to_stderr, print_error, print_info, print_json
from zbroker.errors import Forbidden

if TYPE_CHECKING:
    from zbroker import Admin, SchemaCheck
    from zbroker.protocol.messages import SchemaEncoding, SchemaMode

_topic_argument = click.argument("name", metavar="TOPIC", type=TopicName())
_file_argument = click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
_encoding_option = click.option(
    "--encoding",
    type=click.Choice(["json", "msgpack"]),
    help="How the values are encoded. Default: as for the topic's present schema, or json.",
)


@click.group(
    cls=CommandGroup,
    epilog=epilog("zbroker schema infer readings > reading.json", "zbroker schema set readings reading.json"),
)
def schema() -> None:
    """Validate a topic's values against a JSON Schema."""


@schema.command(epilog=epilog("zbroker schema infer readings > reading.json"))
@_topic_argument
@_encoding_option
@with_admin
def infer(admin: Admin, name: str, encoding: SchemaEncoding | None) -> None:
    """Print a schema that fits the topic's last 1,000 records.

    If a field only rarely has some type, that type is treated as a mistake, and the affected records are listed.
    """
    encoding = encoding or _present_encoding(admin, name)
    document = admin.infer_schema(name, encoding=encoding)
    _print_document(document)
    print_info(str(admin.check_schema(name, document, encoding=encoding)))


@schema.command(
    "set",
    epilog=epilog("zbroker schema set readings reading.json --mode warn", "zbroker schema set readings reading.yaml"),
)
@_topic_argument
@_file_argument
@_encoding_option
@click.option(
    "--mode",
    type=click.Choice(["refuse", "warn"]),
    default="refuse",
    show_default=True,
    help="Whether records that do not fit are refused, or stored. Both raise the finding schema_violations.",
)
@click.option("--force", is_flag=True, help="Do not check the topic's last records first.")
@with_admin
def set_schema(
    admin: Admin, name: str, file: str, encoding: SchemaEncoding | None, mode: SchemaMode, force: bool
) -> None:
    """Give a topic the schema in a JSON or YAML file.

    The last 1,000 records are checked first. With --mode refuse, they must all fit. The command refuses a file with a
    misspelled keyword or with the same key twice, and a document that would check nothing, such as a sample record.
    """
    document = _read_document(file)
    encoding = encoding or _present_encoding(admin, name)
    if not force:
        found = _try_records(admin, name, document, encoding)
        if found.misfits and mode == "refuse":
            raise click.ClickException(f"{found}; correct the schema, begin with --mode warn, or use --force")
        print_info(str(found))
    log_to_stderr()
    admin.set_schema(name, document, encoding=encoding, mode=mode, force=True)
    if mode == "warn":
        print_info(f"topic {name} stores records that do not fit, and `zbroker cluster status` names their writers")
        return
    print_info(f"topic {name} now refuses records that do not fit")
    print_info(
        "Kafka's producers, and zbroker's before 0.6, lose the whole batch with such a record; bridges before 0.6 "
        "stop; acks=none hears nothing. If the topic has such writers, run with --mode warn first"
    )


@schema.command(epilog=epilog("zbroker schema show readings", "zbroker schema show readings > reading.json"))
@_topic_argument
@json_option
@with_admin
def show(admin: Admin, name: str, as_json: bool) -> None:
    """Print a topic's schema.

    The mode and the encoding go to standard error. --json prints them in one object with the schema.
    """
    found = admin.describe_topic(name).schema
    if found is None:
        raise click.ClickException(
            f"topic {name} has no schema; `{command_line('schema infer', name)}` writes one from its records"
        )
    document = json.loads(found.text)
    if as_json:
        print_json({"topic": name, "encoding": found.encoding, "mode": found.mode, "schema": document})
        return
    _print_document(document)
    print_info(f"mode {found.mode}, encoding {found.encoding}")


@schema.command(epilog=epilog("zbroker schema check readings reading.json"))
@_topic_argument
@_file_argument
@_encoding_option
@json_option
@with_admin
def check(admin: Admin, name: str, file: str, encoding: SchemaEncoding | None, as_json: bool) -> None:
    """Check the topic's last 1,000 records against a schema.

    This changes nothing. The exit status is 1 if any records do not fit.
    """
    from zbroker.schemas.mistakes import ignored_keywords

    document = _read_document(file)
    found = admin.check_schema(name, document, encoding=encoding or _present_encoding(admin, name))
    for warning in ignored_keywords(document):
        print_error(warning, kind="warning")
    if as_json:
        print_json(found)
    if found.misfits:
        raise click.ClickException(str(found))
    print_info(str(found))


@schema.command(epilog=epilog("zbroker schema remove readings"))
@_topic_argument
@with_admin
def remove(admin: Admin, name: str) -> None:
    """Remove a topic's schema, so that it accepts any value."""
    log_to_stderr()
    admin.remove_schema(name)
    print_info(f"topic {name} has no schema now")


def _try_records(admin: Admin, name: str, document: dict[str, Any], encoding: SchemaEncoding) -> SchemaCheck:
    try:
        return admin.check_schema(name, document, encoding=encoding)
    except Forbidden as error:
        raise click.ClickException(f"{error}; or use --force, which reads no records") from None


def _present_encoding(admin: Admin, name: str) -> SchemaEncoding:
    from zbroker.client.admin.partition_history import find_topic

    present = find_topic(admin, name).schema
    return "json" if present is None else present.encoding


def _print_document(document: dict[str, Any]) -> None:
    # Escapes keep the output the same in every shell's encoding, and keep control characters off the terminal.
    click.echo(json.dumps(document, indent=2))


def _read_document(name: str) -> dict[str, Any]:
    """Returns the schema in a file."""
    from zbroker.config.schema_file import read_schema

    try:
        return read_schema(name)
    except ValueError as error:
        raise click.ClickException(str(error)) from None

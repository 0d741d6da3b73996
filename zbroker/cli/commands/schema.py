"""`zbroker schema`: infers, sets, shows, checks and removes the schemas of topics."""

from __future__ import annotations

import json
from base64 import b64encode
from typing import TYPE_CHECKING, Any

import click

from zbroker.base.text import command_line
from zbroker.cli.errors import CommandGroup
from zbroker.cli.help import epilog
from zbroker.cli.parsing import TopicName, json_option, with_admin
from zbroker.cli.terminal import log_to_stderr, print_error, print_info, print_json
from zbroker.errors import Forbidden

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.client.admin.schema_operations import Encoding
    from zbroker.client.records import SchemaCheck
    from zbroker.protocol.messages import SchemaEncoding, SchemaMode, TopicSchema

_topic_argument = click.argument("name", metavar="TOPIC", type=TopicName())
_file_argument = click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
_ENCODING_HELP = "How the values are encoded. Default: as for the topic's present schema, or json."
_encoding_option = click.option("--encoding", type=click.Choice(["json", "msgpack", "protobuf"]), help=_ENCODING_HELP)
_message_option = click.option(
    "--message",
    metavar="NAME",
    help="The Protobuf message, such as plant.Oven. Default: as for the topic's present schema, or the only message.",
)


@click.group(
    cls=CommandGroup,
    epilog=epilog("zbroker schema infer readings > reading.json", "zbroker schema set readings reading.json"),
)
def schema() -> None:
    """Validate a topic's values against a JSON Schema, or decode them as Protobuf."""


@schema.command(epilog=epilog("zbroker schema infer readings > reading.json"))
@_topic_argument
@click.option("--encoding", type=click.Choice(["json", "msgpack"]), help=_ENCODING_HELP)
@with_admin
def infer(admin: Admin, name: str, encoding: SchemaEncoding | None) -> None:
    """Print a schema that fits the topic's last 1,000 records.

    If a field only rarely has some type, that type is treated as a mistake, and the affected records are listed.
    """
    from zbroker.protocol.messages import ProtobufSchema

    if encoding is None:
        present = _present_schema(admin, name)
        if isinstance(present, ProtobufSchema):
            raise click.ClickException(
                f"topic {name} has Protobuf values, from which no schema can be inferred; "
                f"`{command_line('schema show', name)}` prints their fields"
            )
        encoding = "json" if present is None else present.encoding
    document = admin.infer_schema(name, encoding=encoding)
    _print_document(document)
    print_info(str(admin.check_schema(name, document, encoding=encoding)))


@schema.command(
    "set",
    epilog=epilog(
        "zbroker schema set readings reading.json --mode warn",
        "zbroker schema set readings reading.yaml",
        "zbroker schema set ovens ovens.desc --encoding protobuf --message plant.Oven",
    ),
)
@_topic_argument
@_file_argument
@_encoding_option
@_message_option
@click.option(
    "--mode",
    type=click.Choice(["refuse", "warn"]),
    help="Whether records that do not fit are refused, or stored. Both raise the finding schema_violations. "
    "Default: refuse.",
)
@click.option("--force", is_flag=True, help="Do not check the topic's last records first.")
@with_admin
def set_schema(
    admin: Admin,
    name: str,
    file: str,
    encoding: Encoding | None,
    message: str | None,
    mode: SchemaMode | None,
    force: bool,
) -> None:
    """Give a topic the schema in a JSON or YAML file, or in a Protobuf descriptor set.

    The last 1,000 records are checked first. With --mode refuse, they must all fit, except those that did not fit the
    previous schema either. The command refuses a file with a misspelled keyword or with the same key twice, and a
    document that would check nothing, such as a sample record.

    A descriptor set comes from `protoc --include_imports --descriptor_set_out`. Readers then decode the topic's values.
    Nodes do not check Protobuf values.
    """
    chosen = _read_schema(admin, name, file, encoding, message)
    is_protobuf = chosen["encoding"] == "protobuf"
    if is_protobuf and mode is not None:
        raise click.UsageError("nodes do not check Protobuf values; leave out --mode")
    if not force:
        found = _try_records(admin, name, chosen)
        if found.new_misfits and mode != "warn":
            other_way = "" if is_protobuf else " begin with --mode warn,"
            raise click.ClickException(f"{found}; correct the schema,{other_way} or use --force")
        print_info(str(found))
    log_to_stderr()
    admin.set_schema(name, **chosen, mode=mode or "refuse", force=True)
    if is_protobuf:
        print_info(f"readers now decode the values of topic {name} as Protobuf; nodes store any value")
        return
    if mode == "warn":
        print_info(f"topic {name} stores records that do not fit, and `zbroker cluster status` names their writers")
        return
    print_info(f"topic {name} now refuses records that do not fit")
    print_info(
        "Kafka's producers lose the whole batch with such a record, and acks=none hears nothing. If the topic has such "
        "writers, run with --mode warn first"
    )


@schema.command(epilog=epilog("zbroker schema show readings", "zbroker schema show readings > reading.json"))
@_topic_argument
@json_option
@with_admin
def show(admin: Admin, name: str, as_json: bool) -> None:
    """Print a topic's schema.

    The mode and the encoding go to standard error. --json prints them in one object with the schema. For Protobuf, the
    schema describes the decoded fields, and --json adds the message's name and the descriptor set in Base64.
    """
    from zbroker.protocol.messages import ProtobufSchema

    found = admin.describe_topic(name).schema
    if found is None:
        raise click.ClickException(
            f"topic {name} has no schema; `{command_line('schema infer', name)}` writes one from its records"
        )
    document = json.loads(found.text)
    if as_json:
        shown = {"topic": name, "encoding": found.encoding, "mode": found.mode, "schema": document}
        if isinstance(found, ProtobufSchema):
            shown |= {"message": found.message, "descriptors": b64encode(found.descriptors).decode()}
        print_json(shown)
        return
    _print_document(document)
    print_info(found.summary)


@schema.command(epilog=epilog("zbroker schema check readings reading.json"))
@_topic_argument
@_file_argument
@_encoding_option
@_message_option
@json_option
@with_admin
def check(admin: Admin, name: str, file: str, encoding: Encoding | None, message: str | None, as_json: bool) -> None:
    """Check the topic's last 1,000 records against a schema.

    This changes nothing. The exit status is 1 if any records do not fit.
    """
    from zbroker.shared.schemas.mistakes import ignored_keywords

    chosen = _read_schema(admin, name, file, encoding, message)
    found = admin.check_schema(name, **chosen)
    if chosen["encoding"] != "protobuf":
        for warning in ignored_keywords(chosen["schema"]):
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


def _try_records(admin: Admin, name: str, chosen: dict[str, Any]) -> SchemaCheck:
    try:
        return admin.check_schema(name, **chosen)
    except Forbidden as error:
        raise click.ClickException(f"{error}; or use --force, which reads no records") from None


def _present_schema(admin: Admin, name: str) -> TopicSchema | None:
    from zbroker.client.admin.partition_history import find_topic

    return find_topic(admin, name).schema


def _print_document(document: dict[str, Any]) -> None:
    # Escapes keep the output the same in every shell's encoding, and keep control characters off the terminal.
    click.echo(json.dumps(document, indent=2))


def _read_schema(admin: Admin, name: str, file: str, encoding: Encoding | None, message: str | None) -> dict[str, Any]:
    """Returns the arguments of `Admin.check_schema` for a file. Missing options stay as the topic has them."""
    from zbroker.node.config.schema_file import read_descriptor_set, read_schema
    from zbroker.protocol.messages import ProtobufSchema

    present = _present_schema(admin, name) if encoding in (None, "protobuf") else None
    encoding = encoding or ("json" if present is None else present.encoding)
    if encoding != "protobuf" and message is not None:
        raise click.UsageError("--message names a Protobuf message; add --encoding protobuf")
    if message is None and isinstance(present, ProtobufSchema):
        message = present.message
    read = read_descriptor_set if encoding == "protobuf" else read_schema
    try:
        return {"schema": read(file), "encoding": encoding, "message": message}
    except ValueError as error:
        raise click.ClickException(str(error)) from None

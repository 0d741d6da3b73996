"""`zbroker user`: users, their keys and their rights."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from zbroker.base.encodings import detect_encoding
from zbroker.base.system import WINDOWS
from zbroker.base.system.file_names import local_name
from zbroker.base.system.terminal import is_terminal
from zbroker.base.text import command_line, format_count
from zbroker.cli.errors import CommandGroup
from zbroker.cli.help import epilog
from zbroker.cli.parsing import LocalPath, json_option, with_admin, yes_option
from zbroker.cli.terminal import confirm, print_error, print_info, print_json, print_line, print_table
from zbroker.errors import ConfigError
from zbroker.operations.deploy.resources.user_entries import (
    expand_apps,
    needs_key,
    password_advice,
    read_users,
    user_differences,
)

if TYPE_CHECKING:
    from zbroker.client.admin.admin import Admin
    from zbroker.protocol.messages import User

LINES_SHOWN = 20

_OPTIONS = {
    "read": ("TOPIC", "Read this topic. A * at the end matches any suffix. Each option may be repeated."),
    "write": ("TOPIC", "Write this topic."),
    "manage": ("TOPIC", "Create, alter, move and delete this topic, and delete its records."),
    "group": ("GROUP", "Use, describe and change the consumer group, queue and transactional id with this name."),
    "app": ("APP", "Run this stream app. Grants the rights on its group and its internal topics."),
    "publish": ("FILTER", "Publish MQTT messages that match this filter, such as 'plant/oven1/#' or 'plant/%u/#'."),
    "subscribe": ("FILTER", "Get MQTT messages that match this filter."),
}

_user_argument = click.argument("name", metavar="USER")
_out_option = click.option("--out", metavar="FILE", type=LocalPath(), help="The new key file; ./USER.key by default.")
_rate_option = click.option(
    "--rate",
    metavar="RATE",
    help="Limit the user's write rate and read rate at each node, such as 1MiB/s, or unlimited.",
)


def _rights_options(command: Callable[..., None]) -> Callable[..., None]:
    """Adds an option for each right, and gives the command `rights`: keyword arguments for `Admin.allow`."""

    @functools.wraps(command)
    def run(*arguments: Any, **options: Any) -> None:
        rights = expand_apps({right: options.pop(right) for right in _OPTIONS}) | {"admin": options.pop("admin")}
        command(*arguments, rights=rights, **options)

    click.option("--admin", is_flag=True, help="Do everything, including managing nodes and users.")(run)
    for right, (metavar, text) in reversed(_OPTIONS.items()):
        click.option(f"--{right}", metavar=metavar, multiple=True, help=text)(run)
    return run


def _key_file(name: str) -> Path:
    """Returns where a user's new key is written without --out."""
    return Path(local_name(f"{name}.key"))


def _describe(user: User) -> str:
    from zbroker.shared.security.rights import grants_of

    return ", ".join(grants_of(user)) or "none"


def _user_with(name: str, rights: dict[str, Any]) -> User:
    from zbroker.client.admin.user_operations import new_user

    return new_user(name, rights["admin"], {right: names for right, names in rights.items() if right != "admin"})


def _refuse_literal_patterns(wanted: list[User], known: list[User]) -> None:
    from zbroker.shared.security.rights import literal_patterns

    for sentence in literal_patterns(wanted, {one.name: one for one in known}):
        raise click.ClickException(f"nothing was changed: {sentence}")


@click.group(cls=CommandGroup, epilog=epilog("zbroker user add robot7 --write 'sensors.*'", "zbroker user list"))
def user() -> None:
    """Manage users, their keys, passwords and rights."""


@user.command(
    epilog=epilog(
        "zbroker user add robot7 --write 'sensors.*' --read commands.robot7 --group 'robot7*'",
        "zbroker user add oven1 --publish 'plant/oven1/#' --subscribe valves/1",
    )
)
@_user_argument
@_out_option
@_rights_options
@_rate_option
@with_admin
def add(admin: Admin, name: str, out: Path | None, rate: str | None, rights: dict[str, Any]) -> None:
    """Add a user, and write its key file.

    The secret key is generated on this machine. The cluster gets only the public key. A user that has only --publish
    and --subscribe gets no key file, unless you give --out. It needs a password instead.
    """
    wanted = _user_with(name, rights)
    _refuse_literal_patterns([wanted], [])
    file = out
    if file is None and needs_key(wanted, None):
        file = _key_file(name)
    added = admin.add_user(name, file, rate=rate, **rights)
    if file is not None:
        print_info(f"wrote {file}; give it to {name} and to nobody else")
    for advice in password_advice([added], {}):
        print_info(advice)


def _check_any(rights: dict[str, Any]) -> dict[str, Any]:
    if not any(rights.values()):
        raise click.UsageError("name a right, such as --read TOPIC")
    return rights


@user.command(epilog=epilog("zbroker user allow robot7 --read 'maps.*'", "zbroker user allow robot7 --rate 1MiB/s"))
@_user_argument
@_rights_options
@_rate_option
@with_admin
def allow(admin: Admin, name: str, rate: str | None, rights: dict[str, Any]) -> None:
    """Grant a user more rights, or change the rate limit."""
    if rate is None:
        _check_any(rights)
    _refuse_literal_patterns([_user_with(name, rights)], admin.users())
    print_info(f"rights of {name}: {_describe(admin.allow(name, rate=rate, **rights))}")


@user.command(epilog=epilog("zbroker user deny robot7 --read 'maps.*'"))
@_user_argument
@_rights_options
@with_admin
def deny(admin: Admin, name: str, rights: dict[str, Any]) -> None:
    """Revoke rights of a user.

    This takes effect within a second, even for open connections. It cannot make an exception to a wider right.
    """
    _check_any(rights)
    before, left = admin.users(), admin.deny(name, **rights)
    if left in before:
        raise click.ClickException(f"{name} has no such right; its rights are: {_describe(left)}")
    print_info(f"rights of {name}: {_describe(left)}")


@user.command(epilog=epilog("zbroker user remove robot7"))
@_user_argument
@yes_option
@with_admin
def remove(admin: Admin, name: str, yes: bool) -> None:
    """Remove a user. Its keys and its password stop working within a second, and its MQTT sessions are deleted."""
    confirm(lambda: f"remove user {name}, so that its key files no longer work?", yes=yes)
    admin.remove_user(name)
    print_info(f"removed user {name}")


@user.command("list", epilog=epilog("zbroker user list"))
@json_option
@with_admin
def list_users(admin: Admin, as_json: bool) -> None:
    """List users, with the beginnings of their public keys and their rights."""
    if as_json:
        print_json([{field: getattr(one, field) for field in one.__struct_fields__} for one in admin.users()])
    else:
        print_table(["user", "keys", "rights"], [[one.name, _logins(one), _describe(one)] for one in admin.users()])


def _logins(user: User) -> str:
    return " ".join([key[:8] for key in user.keys] + ["password"] * bool(user.password_hash)) or "-"


@user.command(epilog=epilog("zbroker user rotate robot7 --out robot7-new.key"))
@_user_argument
@_out_option
@with_admin
def rotate(admin: Admin, name: str, out: Path | None) -> None:
    """Give a user a new key. The old keys work until `retire`."""
    has_others = len(admin.add_key(name, file := out or _key_file(name)).keys) > 1
    advice = f"put it in place of the old file, then run `{command_line('user retire', name)}`"
    print_info(f"wrote {file}; {advice if has_others else f'give it to {name} and to nobody else'}")


@user.command(epilog=epilog("zbroker user retire robot7"))
@_user_argument
@with_admin
def retire(admin: Admin, name: str) -> None:
    """Remove all keys of a user except the newest."""
    admin.retire_keys(name)
    print_info(f"only the newest key of {name} works now")


@user.command(
    epilog=epilog(
        "zbroker user password oven1",
        "zbroker user password oven1 --stdin",
        "zbroker user password --import /etc/mosquitto/passwd",
    )
)
@click.argument("name", metavar="[USER]", required=False)
@click.option("--stdin", "is_given", is_flag=True, help="Read the password from standard input, or ask for it.")
@click.option(
    "--import", "file", metavar="FILE", type=click.Path(allow_dash=True, readable=False),
    help="Take all passwords of Mosquitto's password file, and add the missing users. - is standard input.",
)  # fmt: skip
@with_admin
def password(admin: Admin, name: str | None, is_given: bool, file: str | None) -> None:
    """Give a user a new password for MQTT.

    The command prints 20 random letters and digits, once. The cluster keeps only a hash. The password works only for
    MQTT, and the user's MQTT connections are closed.
    """
    if file is not None and (name is not None or is_given):
        raise click.UsageError("--import takes the users and their passwords from the file; give no USER or --stdin")
    if file is not None:
        _import_passwords(admin, file)
    elif name is None:
        raise click.UsageError("give a USER, or --import FILE")
    elif is_given:
        admin.set_password(name, _read_password())
        print_info(f"{name} has the new password")
    else:
        print_line(admin.set_password(name))


def _read_password() -> str:
    if is_terminal(sys.stdin):
        return str(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))
    data = sys.stdin.buffer.read()
    try:
        text = data.decode(detect_encoding(data)).removeprefix("\ufeff").rstrip("\r\n")
    except UnicodeDecodeError:
        raise click.ClickException("the password is not in UTF-8; save it in that encoding") from None
    if "\n" in text or "\r" in text:
        raise click.ClickException("standard input has several lines, expected only the password")
    return text


def _import_passwords(admin: Admin, name: str) -> None:
    """Imports the usable lines, and fails afterwards if there are others."""
    from zbroker.shared.security.password_file import parse_password_file
    from zbroker.shared.security.rights import grants_of

    try:
        with click.open_file(name, "rb") as file:
            found = parse_password_file(file.read())
    except OSError as error:
        needs_root = isinstance(error, PermissionError) and not WINDOWS
        advice = "; pipe it from `sudo cat` to --import -" if needs_root else ""
        raise click.ClickException(f"{name} cannot be read: {error.strerror}{advice}") from None
    for number, problem in list(found.problems.items())[:LINES_SHOWN]:
        print_error(f"{name}:{number}: {problem}", "warning")
    if not found.hashes:
        raise click.ClickException(f"{name} has no user with a hash; give the `password_file` of mosquitto.conf")
    imported = admin.import_passwords(found.hashes)
    print_info(f"imported {format_count(len(imported), 'password')}")
    if rightless := [one.name for one in imported if not grants_of(one)]:
        command = command_line("user allow", rightless[0], publish="FILTER", subscribe="FILTER")
        print_info(f"no rights yet: {', '.join(rightless)}; give them in the users file, or with `{command}`")
    if found.problems:
        raise click.ClickException(f"{format_count(len(found.problems), 'line')} of {name} could not be imported")


@user.command(hidden=True, epilog=epilog("zbroker user apply users.yaml --dry-run", "zbroker user apply users.yaml"))
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--dry-run", is_flag=True, help="Only show the difference.")
@yes_option
@with_admin
def apply(admin: Admin, file: Path, dry_run: bool, yes: bool) -> None:
    """Replace the users and their rights with the contents of a file.

    FILE is YAML with an entry for each user, such as `robot7: {write: [sensors.*]}`. Users that are not in the file are
    removed. New users get a key file in the current folder, unless they have only `publish` and `subscribe`. Passwords
    stay. The command shows the difference first, and on a terminal it asks.

    Prefer `zbroker apply`, whose file also has topics and queues.
    """
    wanted, known = _read_users_file(file), admin.users()
    _refuse_literal_patterns(wanted, known)
    differences = user_differences(known, wanted)
    for line in differences:
        print_line(line)
    if not differences:
        print_info(f"the users are as in {file}")
    if dry_run:
        return
    present = {one.name: one for one in known}
    with_keys = {one.name for one in wanted if needs_key(one, present.get(one.name))}
    keyless = sorted(with_keys - {one.name for one in known if one.keys})
    if in_the_way := [str(_key_file(name)) for name in keyless if _key_file(name).exists()]:
        raise click.ClickException(
            f"nothing was changed: new users need the files {', '.join(in_the_way)}; move the old ones away"
        )
    if differences:
        confirm(lambda: "make these changes? Removed users lose their keys for good", yes=yes)
        admin.apply_users(wanted)
    for name in keyless:
        admin.add_key(name, _key_file(name))
        print_info(f"wrote {_key_file(name)}; give it to {name} and to nobody else")
    for advice in password_advice(wanted, present):
        print_info(advice)


def _read_users_file(file: Path) -> list[User]:
    """Returns the users of `user apply`. The error for a file of resources names the command that takes it."""
    from zbroker.node.config import yaml
    from zbroker.operations.deploy.resources.file import SECTIONS

    content = yaml.read(file)
    try:
        return read_users(content)
    except ConfigError:
        # Only after an error, since a user may be called "topics".
        if content.is_mapping and content.entries("users").keys() <= set(SECTIONS):
            content.fail(f"found a file of resources, expected only users; use `{command_line('apply', str(file))}`")
        raise

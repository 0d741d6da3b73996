"""`zbroker user`: users, their keys and their rights."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from zbroker._util.text import command_line
from zbroker.cli.errors import CommandGroup
from zbroker.cli.parsing import LocalPath, epilog, json_option, with_admin, yes_option
from zbroker.cli.terminal import confirm, print_info, print_json, print_line, print_table
from zbroker.deploy.resources.user_entries import expand_apps, read_users, user_differences

if TYPE_CHECKING:
    from zbroker import Admin, User

_OPTIONS = {
    "read": ("TOPIC", "Read this topic. A * at the end matches any suffix. Each option may be repeated."),
    "write": ("TOPIC", "Write this topic."),
    "manage": ("TOPIC", "Create, alter, move and delete this topic, and delete its records."),
    "group": ("GROUP", "Use, describe and change the consumer group, queue and transactional id with this name."),
    "app": ("APP", "Run this stream app. Grants the rights on its group and its internal topics."),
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


def _describe(user: User) -> str:
    from zbroker.security.rights import grants_of

    return ", ".join(grants_of(user)) or "none"


@click.group(cls=CommandGroup, epilog=epilog("zbroker user add robot7 --write 'sensors.*'", "zbroker user list"))
def user() -> None:
    """Manage users, their keys and their rights."""


@user.command(epilog=epilog("zbroker user add robot7 --write 'sensors.*' --read commands.robot7 --group 'robot7*'"))
@_user_argument
@_out_option
@_rights_options
@_rate_option
@with_admin
def add(admin: Admin, name: str, out: Path | None, rate: str | None, rights: dict[str, Any]) -> None:
    """Add a user, and write its key file.

    The secret key is generated on this machine. The cluster gets only the public key.
    """
    admin.add_user(name, file := out or Path(f"{name}.key"), rate=rate, **rights)
    print_info(f"wrote {file}; give it to {name} and to nobody else")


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
    """Remove a user. Its keys stop working within a second."""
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
        rows = [[one.name, " ".join(key[:8] for key in one.keys) or "-", _describe(one)] for one in admin.users()]
        print_table(["user", "keys", "rights"], rows)


@user.command(epilog=epilog("zbroker user rotate robot7 --out robot7-new.key"))
@_user_argument
@_out_option
@with_admin
def rotate(admin: Admin, name: str, out: Path | None) -> None:
    """Give a user a new key. The old keys work until `retire`."""
    has_others = len(admin.add_key(name, file := out or Path(f"{name}.key")).keys) > 1
    advice = f"put it in place of the old file, then run `{command_line('user retire', name)}`"
    print_info(f"wrote {file}; {advice if has_others else f'give it to {name} and to nobody else'}")


@user.command(epilog=epilog("zbroker user retire robot7"))
@_user_argument
@with_admin
def retire(admin: Admin, name: str) -> None:
    """Remove all keys of a user except the newest."""
    admin.retire_keys(name)
    print_info(f"only the newest key of {name} works now")


@user.command(epilog=epilog("zbroker user apply users.yaml --dry-run", "zbroker user apply users.yaml"))
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--dry-run", is_flag=True, help="Only show the difference.")
@yes_option
@with_admin
def apply(admin: Admin, file: Path, dry_run: bool, yes: bool) -> None:
    """Replace the users and their rights with the contents of a file.

    FILE is YAML with an entry for each user, such as `robot7: {write: [sensors.*]}`. Users that are not in the file are
    removed. New users get a key file in the current folder. The command shows the difference first, and on a terminal
    it asks.
    """
    from zbroker.config import yaml

    wanted, known = read_users(yaml.read(file)), admin.users()
    differences = user_differences(known, wanted)
    for line in differences:
        print_line(line)
    if not differences:
        print_info(f"the users are as in {file}")
    if dry_run:
        return
    keyless = sorted({one.name for one in wanted} - {one.name for one in known if one.keys})
    if in_the_way := [f"{name}.key" for name in keyless if Path(f"{name}.key").exists()]:
        raise click.ClickException(
            f"nothing was changed: new users need the files {', '.join(in_the_way)}; move the old ones away"
        )
    if differences:
        confirm(lambda: "make these changes? Removed users lose their keys for good", yes=yes)
        admin.apply_users(wanted)
    for name in keyless:
        admin.add_key(name, f"{name}.key")
        print_info(f"wrote {name}.key; give it to {name} and to nobody else")

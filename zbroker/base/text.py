"""Escapes text for logs and terminals, quotes it in suggested commands, and formats counts and sizes. Pure.

Names and values come from users. Printed as they are, they could forge a line of a log, control a terminal, or run as
shell code when somebody pastes a suggested command.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

from zbroker.base.system import WINDOWS

NULL_DEVICE = "NUL" if WINDOWS else "/dev/null"
END_OF_INPUT = "Ctrl-Z and Enter" if WINDOWS else "Ctrl-D"
NAMED_MAX = 10
CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff\ud800-\udfff]")
"""Control characters (C0 and C1), line separators, and characters that change the direction of the text after them."""
_PLAIN_ON_WINDOWS = re.compile(r"[\w.:/\\+-][\w.:/\\+~-]*")
_NEEDS_POWERSHELL = re.compile(r'[`$%"\u201c-\u201e]|\\$')
"""What cmd, PowerShell or the program itself would change between double quotes."""
_SHORT_ESCAPES = {"\t": r"\t", "\n": r"\n", "\r": r"\r", "\0": r"\0"}


def escape_text(text: str) -> str:
    r"""Replaces control characters by escapes, so that the text stays on one line. A second call changes nothing.

    >>> print(escape_text("two\nlines"))
    two\nlines
    """
    return CONTROL.sub(_escape_character, text)


def _escape_character(match: re.Match[str]) -> str:
    character = match[0]
    code = ord(character)
    return _SHORT_ESCAPES.get(character) or (f"\\x{code:02x}" if code < 256 else f"\\u{code:04x}")


def quote_word(word: str) -> str:
    r"""A text as one word of a shell's command, without control characters.

    >>> print(quote_word("sales"), quote_word("night shift"), quote_word("a\nb"))
    sales 'night shift' $'a\x0ab'
    """
    if WINDOWS:
        return _quote_for_windows(word)
    if not CONTROL.search(word):
        return shlex.quote(word)
    return "$'" + CONTROL.sub(_escape_bytes, word.replace("\\", "\\\\").replace("'", "\\'")) + "'"


def _quote_for_windows(word: str) -> str:
    """Returns a word for both cmd and PowerShell, or, if they have no common spelling of it, for PowerShell."""
    if _PLAIN_ON_WINDOWS.fullmatch(word):
        return word
    if _NEEDS_POWERSHELL.search(word) or CONTROL.search(word):
        return _quote_for_powershell(word)
    return f'"{word}"'


def _quote_for_powershell(word: str) -> str:
    if not CONTROL.search(word):
        return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", word) + "'"  # it takes curly quotes for straight ones
    escaped = re.sub('[`$"\u201c-\u201e]', r"`\g<0>", word)
    return '"' + CONTROL.sub(lambda match: f"$([char]0x{ord(match[0]):x})", escaped) + '"'


def set_variable(name: str, value: str) -> str:
    """Returns the command that sets a variable for the commands that follow. On Windows it is PowerShell's."""
    return f"$env:{name} = {_quote_for_powershell(value)}" if WINDOWS else f"export {name}={quote_word(value)}"


def shell_command(program: str, *arguments: str) -> str:
    """Returns a command of any program that can be pasted into a shell."""
    line = " ".join(map(quote_word, (program, *arguments)))
    return f"& {line}" if WINDOWS and quote_word(program) != program else line  # PowerShell would only print the text


def _escape_bytes(match: re.Match[str]) -> str:
    is_raw_byte = "\udc80" <= match[0] <= "\udcff"  # of a file name that is not UTF-8
    data = match[0].encode("utf-8", "surrogateescape" if is_raw_byte else "surrogatepass")
    return "".join(f"\\x{byte:02x}" for byte in data)


def command_line(command: str, /, *arguments: object, **options: object) -> str:
    """A command of zbroker that can be pasted into a shell, whatever the names in it are.

    Args:
        command: the words after `zbroker`, which are taken as they are.
        arguments: names and paths. They follow `--` if one of them looks like an option.
        options: `dry_run=True` is `--dry-run`; a list repeats its option; None and False leave it out.

    >>> print(command_line("topic alter", "sales", replicas=3))
    zbroker topic alter sales --replicas 3
    >>> print(command_line("topic alter", "--help", "sales", replicas=3))
    zbroker topic alter --replicas 3 -- --help sales
    >>> print(command_line("user allow", "ada", group=["-x", "a; b"], admin=True, app=None))
    zbroker user allow ada --group=-x --group 'a; b' --admin
    """
    flags: list[str] = []
    for name, given in options.items():
        flag = "--" + name.replace("_", "-")
        for value in given if isinstance(given, list) else [given]:
            if value is True:
                flags.append(flag)
            elif value is not None and value is not False:
                flags.append(flag + ("=" if str(value).startswith("-") else " ") + quote_word(str(value)))
    words = [quote_word(str(argument)) for argument in arguments]
    if any(str(argument).startswith("-") for argument in arguments):
        return " ".join(["zbroker", command, *flags, "--", *words])
    return " ".join(["zbroker", command, *words, *flags])


def format_count(number: int, noun: str) -> str:
    """A number with what it counts.

    >>> format_count(1, "record"), format_count(12000, "record"), format_count(2, "batch")
    ('1 record', '12,000 records', '2 batches')
    """
    plural = "es" if noun.endswith("ch") else "s"
    return f"{number:,} {noun}{'' if number == 1 else plural}"


def join_names(names: Iterable[str]) -> str:
    """Returns the first names as a list in a sentence, and counts the others.

    >>> join_names("abca"), join_names("abcdefghijkl"), join_names([])
    ('a, b and c', 'a, b, c, d, e, f, g, h, i, j and 2 more', 'none')
    """
    words = list(dict.fromkeys(names))
    if len(words) > NAMED_MAX:
        words[NAMED_MAX:] = [f"{len(words) - NAMED_MAX:,} more"]
    return " and ".join(filter(None, (", ".join(words[:-1]), *words[-1:]))) or "none"


def format_size(size: float) -> str:
    """A size in bytes, to three digits.

    >>> format_size(512), format_size(1536), format_size(17_500_000)
    ('512 B', '1.50 KiB', '16.7 MiB')
    """
    if size < 1024:
        return f"{size:.0f} B"
    for unit in ("KiB", "MiB", "GiB", "TiB"):
        size /= 1024
        if size < 1000 or unit == "TiB":
            break
    digits = 2 if size < 10 else 1 if size < 100 else 0
    return f"{size:.{digits}f} {unit}"

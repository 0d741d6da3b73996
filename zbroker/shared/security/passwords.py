"""The hashes of MQTT passwords, in Mosquitto's formats. Pure.

`$6$SALT$DIGEST` is SHA-512 of the password and then the salt. `$7$ITERATIONS$SALT$DIGEST` is PBKDF2 with HMAC-SHA512.
Salt and digest are in Base64.

Nodes check only a hash's form. So `hashlib` is imported where it is used: it would be a tenth of an idle node's memory.
"""

from __future__ import annotations

import binascii
import re
from typing import NamedTuple

SALT_SIZE = 12
"""The only size that every version of Mosquitto reads."""
ITERATIONS_MAX = 250_000
"""A check then takes about a fifth of a second."""
_HASH = re.compile(r"\$(?:6|7\$([1-9][0-9]{0,8}))\$([A-Za-z0-9+/=]{4,88})\$([A-Za-z0-9+/]{86}==)")


class _Hash(NamedTuple):
    iterations: int
    """0 for `$6$`."""
    salt: bytes
    digest: bytes


def hash_password(password: bytes, salt: bytes, iterations: int) -> str:
    """Returns a password's hash in the format `$7$`. The salt is `SALT_SIZE` random bytes."""
    return f"$7${iterations}${_base64(salt)}${_base64(_digest(password, salt, iterations))}"


def is_password(password: bytes, password_hash: str) -> bool:
    """Returns whether a password has a hash. No password has an empty or malformed hash.

    A check takes 0.1 ms for each 100 iterations, and releases the interpreter's lock.
    """
    import hmac

    parsed = _parse(password_hash)
    if parsed is None or parsed.iterations > ITERATIONS_MAX:
        return False
    return hmac.compare_digest(_digest(password, parsed.salt, parsed.iterations), parsed.digest)


def hash_problem(text: str) -> str:
    """Returns what a text lacks to be a hash, as the end of a sentence that does not quote it. Empty if it is one."""
    parsed = _parse(text)
    if parsed is None:
        return "expected a whole hash in Mosquitto's format $6$ or $7$"
    if parsed.iterations > ITERATIONS_MAX:
        return f"expected a hash with at most {ITERATIONS_MAX:,} iterations"
    return ""


def _parse(text: str) -> _Hash | None:
    found = _HASH.fullmatch(text)
    if found is None:
        return None
    try:
        salt, digest = (binascii.a2b_base64(part, strict_mode=True) for part in found.group(2, 3))
    except binascii.Error:
        return None
    return _Hash(int(found[1] or 0), salt, digest)


def _digest(password: bytes, salt: bytes, iterations: int) -> bytes:
    import hashlib

    if not iterations:
        return hashlib.sha512(password + salt).digest()
    return hashlib.pbkdf2_hmac("sha512", password, salt, iterations)


def _base64(data: bytes) -> str:
    return binascii.b2a_base64(data, newline=False).decode()

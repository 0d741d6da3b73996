"""Key files: the only place where a secret key is kept.

    user: "robot7"
    servers: "192.168.1.11:5550"
    cluster: ["<the cluster's public key>"]
    public: "<40 characters>"
    secret: "<40 characters>"

Each value is JSON, so that a client without a YAML library can read a line. The cluster's own file has the same form,
and during a rotation also the pair `next` or `previous`. No error and no `repr` shows anything of a secret.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from zbroker.base.encodings import ODD_SPACES, detect_encoding
from zbroker.base.system.flush import flush
from zbroker.base.text import command_line
from zbroker.errors import ConfigError
from zbroker.shared.security.rights import ADMIN, KEY

if TYPE_CHECKING:
    import zmq

VARIABLE = "ZBROKER_KEY"
FORMAT = 1
"""Of key files. The first ones did not say it."""
FILE_SIZE_MAX = 1 << 16
TOKENS_MAX = 200
"""Of YAML. A key file has 20 to 50, and the scanner takes quadratic time for brackets."""


class KeyPair:
    """A CURVE key pair, in Z85. It is no Struct, so that no serializer takes it."""

    __slots__ = ("_secret", "public")

    def __init__(self, secret: str | None = None) -> None:
        """A new pair, or the pair of a secret key."""
        import zmq

        if not zmq.has("curve"):
            raise ConfigError("this libzmq was built without CURVE; run `pip install --only-binary pyzmq pyzmq`")
        self._secret = zmq.curve_keypair()[1] if secret is None else secret.encode()
        self.public: str = zmq.curve_public(self._secret).decode()

    def __repr__(self) -> str:
        return f"<KeyPair {self.public[:8]}>"

    def serve(self, socket: zmq.Socket[bytes]) -> None:
        """Makes a socket a CURVE server, before it is bound."""
        socket.curve_server, socket.curve_secretkey = True, self._secret

    def connect(self, socket: zmq.Socket[bytes], server: str) -> None:
        """Makes a socket a CURVE client of the server with a public key, before it connects."""
        socket.curve_serverkey = server.encode()
        socket.curve_publickey, socket.curve_secretkey = self.public.encode(), self._secret

    def _fields(self) -> dict[str, str]:
        return {"public": self.public, "secret": self._secret.decode()}


class KeyFile(msgspec.Struct, frozen=True):
    """A key file's content. `cluster` has the public keys that a node may have, the likeliest first."""

    path: Path
    user: str
    pair: KeyPair
    cluster: tuple[str, ...]
    servers: str = ""
    next: KeyPair | None = None
    previous: KeyPair | None = None
    in_memory: bool = False
    """Whether there is no file: `path` is then only a name for errors."""

    @property
    def is_cluster_key(self) -> bool:
        """Whether this is the file for nodes."""
        return self.pair.public in self.cluster

    def connect(self, socket: zmq.Socket[bytes], server: str) -> None:
        """Prepares a socket for a node with a public key. A node surely knows the cluster key that it has itself."""
        own = (pair for pair in (self.next, self.previous) if pair is not None and pair.public == server)
        next(own, self.pair).connect(socket, server)

    def text(self) -> str:
        """Returns the file's content, which includes the secret keys."""
        fields = {"user": self.user, "servers": self.servers, "cluster": self.cluster, **self.pair._fields()}
        others = {name: pair._fields() for name in ("next", "previous") if (pair := getattr(self, name))}
        lines = [f"{name}: {json.dumps(value)}\n" for name, value in (fields | others | {"format": FORMAT}).items()]
        return "".join(["# A zbroker key. Whoever can read this file can act as its user.\n", *lines])

    def write(self, *, replace: bool = False) -> None:
        """Writes the file, wholly or not at all, for its owner alone. A file that is replaced keeps its permissions.

        Raises:
            ConfigError: the file exists, and is not to be replaced.
        """
        import tempfile

        path = self.path.resolve()
        if path.exists() and not replace:
            raise ConfigError(f"{self.path} exists, and its key would be lost; choose another file")
        try:
            with tempfile.TemporaryDirectory(dir=path.parent) as folder:
                draft = Path(folder, path.name)
                draft.touch(0o600)
                with draft.open("w", encoding="utf-8") as file:
                    file.write(self.text())
                    file.flush()
                    flush(file.fileno())
                if path.exists():
                    old = path.stat()
                    draft.chmod(old.st_mode)
                    if (old.st_uid, old.st_gid) != (draft.stat().st_uid, draft.stat().st_gid):
                        os.chown(draft, old.st_uid, old.st_gid)
                draft.replace(path)
        except OSError as error:
            raise ConfigError(f"{self.path} cannot be written: {error.strerror}") from None


KeyOption = str | os.PathLike[str] | KeyFile | None
"""A client's `key`: a key file. None stands for the file in `ZBROKER_KEY`, if there is one, and `""` for no key."""


def cluster_key(path: Path, pair: KeyPair | None = None, servers: str = "", **others: KeyPair) -> KeyFile:
    """The content of a cluster's key file, with a new pair if none is given. `others` is `next` or `previous`."""
    pair = pair or KeyPair()
    return KeyFile(
        path,
        ADMIN.name,
        pair,
        tuple(one.public for one in (pair, *others.values())),
        servers,
        in_memory=False,
        **others,
    )


def find_key(option: KeyOption) -> KeyFile | None:
    """The key file that a client's `key` stands for. Raises as `read_key` does."""
    if isinstance(option, KeyFile):
        return option
    chosen = os.environ.get(VARIABLE, "") if option is None else option
    if not isinstance(chosen, str | os.PathLike):
        raise ConfigError(f"key is the path of a key file, not a {type(chosen).__name__}")
    if isinstance(chosen, str) and not os.path.exists(chosen) and ("secret:" in chosen or _is_bare_key(chosen)):
        raise ConfigError("found a key, expected the path of a key file")
    return read_key(Path(chosen).expanduser()) if chosen else None


def _is_bare_key(text: str) -> bool:
    return KEY.fullmatch(text) is not None and not text.endswith(".key")


def read_key(path: Path) -> KeyFile:
    """Reads a key file. Raises `ConfigError` if it cannot be read or is no key file."""
    try:
        with path.open("rb") as file:
            found = _parse(_as_written(file.read(FILE_SIZE_MAX)), path.absolute())
    except OSError as error:
        raise ConfigError(f"the key file {path} cannot be read: {error.strerror}", file=str(path)) from None
    if found is None:
        raise ConfigError(
            f"{path} is not a key file, or is damaged: expected user, cluster, and a public and a secret key that "
            "belong together; copy the file again. If you have edited it, keys and addresses such as [::1]:5550 need "
            "quotes",
            file=str(path),
        )
    return found


def _as_written(content: bytes) -> bytes:
    """A key file without what editors and web pages do to it: UTF-8 with plain spaces. No value has white space."""
    text = content.decode(detect_encoding(content), "replace").lstrip("\ufeff")
    return ODD_SPACES.sub(" ", text).replace("\t", " ").encode()


def read_cluster_key(path: Path) -> KeyFile:
    """Reads the key file for nodes. Raises as `read_key` does."""
    if not os.path.lexists(path):
        raise ConfigError(
            f"the key file {path} does not exist; copy it from another node, or for a new cluster make it once with "
            f"`{command_line('key new', path)}`"
        )
    found = read_key(path)
    if not found.is_cluster_key:
        raise ConfigError(f"{path} is the key of user {found.user}; expected the file that `zbroker key new` wrote")
    return found


def parse_key(content: bytes) -> KeyFile:
    """A key that stays in memory, from the content of a key file that anybody may have sent. Raises `ConfigError`."""
    found = _parse(_as_written(content), Path("your key file"))
    if found is None:
        raise ConfigError("that is not a key file; expected a file that `zbroker user add` or `zbroker key new` wrote")
    return msgspec.structs.replace(found, servers="", in_memory=True)


def _parse(content: bytes, path: Path) -> KeyFile | None:
    """None in place of an exception: that of a parser would quote the file, and its traceback would hold the text."""
    import yaml
    import zmq

    class Loader(yaml.SafeLoader):
        tokens_left = TOKENS_MAX

        def fetch_more_tokens(self) -> Any:
            self.tokens_left -= 1
            if self.tokens_left < 0:
                raise ValueError
            return super().fetch_more_tokens()

        def fetch_alias(self) -> None:
            raise ValueError  # a few lines of aliases can stand for gigabytes

    def pair_of(fields: Any) -> KeyPair:
        if not KEY.fullmatch(fields["secret"]) or (pair := KeyPair(fields["secret"])).public != fields["public"]:
            raise ValueError
        return pair

    try:
        fields = yaml.load(content, Loader)
        if fields.get("format", 1) > FORMAT:
            raise ConfigError(
                f"{path} has format {int(fields['format'])}, and this zbroker knows up to {FORMAT}; use the newer "
                "version that wrote it"
            )
        cluster, servers = tuple(fields["cluster"]), fields.get("servers") or ""
        for key in cluster:
            KeyPair(key)  # checks the Z85
        others = {name: pair_of(fields[name]) for name in ("next", "previous") if name in fields}
        servers = servers if isinstance(servers, str) else ",".join(servers)
        return (
            KeyFile(path, str(fields["user"]), pair_of(fields), cluster, servers, in_memory=False, **others)
            if cluster
            else None
        )
    except (yaml.YAMLError, zmq.ZMQError, LookupError, TypeError, ValueError, AttributeError, RecursionError):
        return None

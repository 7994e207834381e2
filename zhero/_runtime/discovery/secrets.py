"""Derive CurveZMQ keys from the cluster's shared secret, and manage secret files.

    secret --> root key (32 bytes) --> server key pair, client key pair, mark

All nodes have the same secret and derive the same keys. A listening socket authenticates with the server pair, and a
connecting socket with the client pair. A generated secret contains the root key directly. A passphrase is converted to
a root key with scrypt. The *mark* is a public identifier of a secret, with which a member can announce which secret it
uses.

A node can have several secrets, which allows a secret to be replaced without downtime. The node's listening sockets use
the first secret. The node can connect to, and accept connections from, peers that use any of the secrets.

If no secret is configured, zhero generates one for this user on this host. It is stored in the file `.secret` (mode
0600) in the private runtime directory, so other users of the host cannot join the cluster.

Any process that has the secret can impersonate any member. See `identity.py` for per-node keys, which prevent
impersonation. A `repr` never shows a secret, so secrets do not appear in logs or tracebacks.

References: CurveZMQ (rfc.zeromq.org/spec/26), ZAP (rfc.zeromq.org/spec/27), NaCl's curve25519xsalsa20poly1305.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import hashlib
import os
import stat
import time
import unicodedata
from functools import lru_cache
from pathlib import Path
from typing import Literal

import zmq
from zmq.utils import z85

from zhero._model.schema.ids import NodeId
from zhero._system.errors import ConfigError, RuntimeDirInvalid
from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.files import (
    ALL_USERS_READ,
    OTHERS_ACCESS,
    OTHERS_WRITE,
    has_other_owner,
    is_on_read_only_mount,
    is_open_to,
    open_untrusted,
    remove,
)

from .files import decode_text, write_new

PREFIX = "zhero-key-"
"""The prefix of every generated secret. It helps people and secret scanners to recognize a secret."""
ROOT_BYTES = 32
PASSPHRASE_MIN_LENGTH = 12
SECRET_MAX_LENGTH = 1_000
"""The most characters in one secret."""
SECRETS_MAX_COUNT = 4
"""The maximum number of cluster secrets that can be configured at once. Rotating a secret requires two."""
FILE_MAX_BYTES = 16 * 1024
"""The largest file of secrets."""
KEY_FILE = ".secret"
"""The name of the file in the runtime directory that holds the user's secret.

The name cannot conflict with a cluster's folder, because a cluster name never starts with a dot.
"""
TOUCH_AFTER_S = 3600.0
"""The interval at which a node updates the modification time of the key file.

The file is in a temporary directory, where the operating system deletes files that look unused.
"""
DOMAIN = "zhero"

FileKind = Literal["private key", "secret", "public keys"]
"""The content of a file, which decides who may read it: only its owner, also its group, or everyone."""

_SCRYPT_COST, _SCRYPT_BLOCK = 2**15, 8
_SCRYPT_MAX_BYTES = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True, repr=False)
class Secret:
    """The cluster's shared secrets. The first one is the current secret. `repr()` does not show the secrets."""

    texts: tuple[str, ...]

    def __repr__(self) -> str:
        return "(hidden)" if len(self.texts) == 1 else f"({len(self.texts)}, hidden)"


@dataclass(frozen=True, slots=True, repr=False)
class Keys:
    """The encryption keys that are derived from one secret, in libzmq's Z85 text encoding."""

    mark: str
    server_public: bytes
    server_secret: bytes
    client_public: bytes
    client_secret: bytes


@dataclass(frozen=True, slots=True, repr=False)
class Keyring:
    """All encryption keys of a node or client. The keys that it uses for incoming connections come first.

    Each set of keys has a *mark*: a public identifier that does not reveal the keys. An empty keyring (`PLAIN`)
    disables encryption.

    Attributes:
        is_per_node: True if each node has its own key pair (see `identity.py`), or False if all nodes share a secret.
            With per-node keys, a node's id starts with the mark of its key.
        generated_secret: The secret that the process listens with if zhero has generated it, and otherwise "".
    """

    keys: tuple[Keys, ...]
    is_per_node: bool = False
    generated_secret: str = ""

    @property
    def mark(self) -> str:
        """The public identifier (mark) of the keys that this process listens with, or "" without encryption."""
        return self.keys[0].mark if self.keys else ""

    @property
    def marks(self) -> tuple[str, ...]:
        """The public identifiers (marks) of all keys that this process can connect with."""
        return tuple(keys.mark for keys in self.keys) or ("",)

    @property
    def allowed(self) -> dict[bytes, str]:
        """The raw public keys of the peers that may connect, each with its mark, or "" if all share a secret."""
        if self.is_per_node:
            return {z85.decode(keys.server_public): keys.mark for keys in self.keys}
        return {z85.decode(keys.client_public): "" for keys in self.keys}

    def mark_of(self, node: NodeId, claimed_mark: str) -> str:
        """Return the mark of the keys that `node` listens with. With per-node keys, its id overrides its claim."""
        return node.hex()[: len(self.mark)] if self.is_per_node else claimed_mark

    def is_authorized(self, node: NodeId, mark: str) -> bool:
        """Return whether a peer that authenticated with the key identified by `mark` may send messages as `node`."""
        return not self.is_per_node or (bool(mark) and node.hex().startswith(mark))

    def configure_server(self, socket: zmq.Socket[bytes]) -> None:
        """Set the encryption keys for a socket's incoming connections. Call this method before binding the socket."""
        if not self.keys:
            return
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, self.keys[0].server_secret)
        socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN.encode())
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)  # reject all peers if no ZAP handler is running

    def configure_client(self, socket: zmq.Socket[bytes], mark: str) -> None:
        """Use the keys with this mark, or else the current keys, for a socket's future outgoing connections."""
        if not self.keys:
            return
        keys = next((candidate for candidate in self.keys if candidate.mark == mark), self.keys[0])
        socket.setsockopt(zmq.CURVE_SERVERKEY, keys.server_public)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.client_public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, keys.client_secret)


PLAIN = Keyring(())


def keyring_of(secret: Secret, cluster: str) -> Keyring:
    """Return the keyring for a shared secret.

    Raises:
        ConfigError: This libzmq does not support encryption.
    """
    if not zmq.has("curve"):
        raise ConfigError(
            "this libzmq was built without CURVE, so peers cannot be authenticated: install pyzmq from its wheel "
            "(pip install --force-reinstall --only-binary pyzmq pyzmq), or, on a fully trusted network, set "
            "insecure = true"
        )
    return Keyring(tuple(keys_of(text, cluster) for text in secret.texts))


# --- secrets ------------------------------------------------------------------------------------------------------


def generate() -> str:
    """Return a new random secret."""
    return encode_key(os.urandom(ROOT_BYTES), PREFIX)


def unmet_requirement(text: str) -> str | None:
    """Return a description of the requirement that the secret `text` violates, or None if the secret is valid.

    The description completes the error message "the secret must be ...". It never contains the secret.
    """
    if text.startswith(PREFIX):
        return None if decode_key(text, PREFIX) is not None else "a complete key: this one was truncated or altered"
    if len(text) < PASSPHRASE_MIN_LENGTH:
        return f"a key from `zhero keygen`, or a passphrase of at least {PASSPHRASE_MIN_LENGTH} characters"
    if len(text) > SECRET_MAX_LENGTH or not text.isprintable() or text != text.strip() or "," in text:
        return f"at most {SECRET_MAX_LENGTH} printable characters, without commas or spaces at the ends"
    return None


@lru_cache(maxsize=16)
def keys_of(text: str, cluster: str) -> Keys:
    """Derive the keys from a secret. They are cached, because a passphrase takes 0.1 s and 32 MiB to hash."""
    root = decode_key(text, PREFIX)
    if root is None:
        # scrypt makes it slow to try passphrases on recorded traffic, and the salt ties each try to one cluster.
        root = hashlib.scrypt(
            unicodedata.normalize("NFC", text).encode(),
            salt=f"zhero passphrase of {cluster}".encode(),
            n=_SCRYPT_COST,
            r=_SCRYPT_BLOCK,
            p=1,
            maxmem=_SCRYPT_MAX_BYTES,
            dklen=ROOT_BYTES,
        )
    server, client = _derive(root, "server", ROOT_BYTES), _derive(root, "client", ROOT_BYTES)
    server_secret, client_secret = z85.encode(server), z85.encode(client)
    mark = _derive(root, "mark", 8).hex()
    return Keys(mark, zmq.curve_public(server_secret), server_secret, zmq.curve_public(client_secret), client_secret)


def _derive(root: bytes, label: str, size: int) -> bytes:
    return hashlib.blake2b(f"zhero 1 {label}".encode(), key=root, digest_size=size).digest()


def encode_key(key: bytes, prefix: str) -> str:
    return prefix + base64.urlsafe_b64encode(key).rstrip(b"=").decode()


def decode_key(text: str, prefix: str) -> bytes | None:
    """Return the bytes of a key that `zhero keygen` has printed, or None if the text is not such a key."""
    if not text.startswith(prefix):
        return None
    try:
        root = base64.b64decode(text.removeprefix(prefix) + "=", altchars=b"-_", validate=True)
    except binascii.Error, ValueError:
        return None
    return root if len(root) == ROOT_BYTES else None


# --- files --------------------------------------------------------------------------------------------------------


def read_key_lines(file: Path, setting: str, *, kind: FileKind) -> tuple[list[str], int]:
    """Check the permissions of a file, and return its lines without comments and the number of bytes read."""
    try:
        with open(file, "rb") as stream:
            data = stream.read(FILE_MAX_BYTES * 4)
            lines = [line.strip() for line in decode_text(data).splitlines()]
            check_permissions(stream.fileno(), f"{setting} {file}", kind)
    except ConfigError:
        raise
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(f"{setting} {file} can't be read: {reason}") from None
    return [line for line in lines if line and not line.startswith("#")], len(data)


def check_permissions(descriptor: int, label: str, kind: FileKind) -> None:
    """Raise `ConfigError` if other users have more access to an open file than its kind allows."""
    status = os.fstat(descriptor)
    refused = OTHERS_ACCESS if kind == "private key" else OTHERS_WRITE
    # Kubernetes and Docker mount secrets read-only, with a mode that lets every user of the container read them.
    if kind == "secret" and not is_on_read_only_mount(descriptor):
        refused |= ALL_USERS_READ
    if is_open_to(status, refused):
        access, mode = "written" if is_open_to(status, OTHERS_WRITE) else "read", stat.S_IMODE(status.st_mode)
        raise ConfigError(f"{label} can be {access} by other users (mode {mode:o}): run chmod 600 on the file")


def read_secret_file(path: Path) -> Secret:
    """Read a file with one secret per line, the current one first. Lines that start with # are comments.

    Raises:
        ConfigError: The file cannot be read, other users have too much access to it, or a secret is invalid.
    """
    texts, size_bytes = read_key_lines(path, "secret_file", kind="secret")
    if not 1 <= len(texts) <= SECRETS_MAX_COUNT or size_bytes > FILE_MAX_BYTES:
        raise ConfigError(f"secret_file {path} must hold 1 to {SECRETS_MAX_COUNT} secrets, one per line")
    for number, text in enumerate(texts, 1):
        requirement = unmet_requirement(text)
        if requirement is not None:
            raise ConfigError(f"secret {number} in secret_file {path} must be {requirement}")
    return Secret(tuple(texts))


def make_secret_file(file: Path) -> None:
    """Write a new secret to a private file.

    Raises:
        OSError: The file exists or cannot be written.
    """
    write_new(file, generate() + "\n")


def own_secret(*roots: Path) -> Secret:
    """Return the secret that this user's nodes on this host share. Generate the secret if it does not exist yet.

    The secret is read from the directories `roots`, and is copied to each directory that has no secret. If the
    directories contain different secrets, the result includes all of them.

    Raises:
        RuntimeDirInvalid: A key file cannot be created or read, or is not private.
    """
    files = [root / KEY_FILE for root in roots]
    file = files[-1]
    try:
        texts = [_read_key(file) for file in files if os.path.lexists(file)]
        if not texts:
            # Generate the key in the last directory, which most processes use, so that processes that start together
            # agree on one key.
            write_key_file(file.parent, generate())
            texts = [_read_key(file)]
        # Never replace an existing secret, because a running node may be using it.
        for file in files:
            if not os.path.lexists(file):
                write_key_file(file.parent, texts[0])
        return Secret(tuple(dict.fromkeys(texts)))
    except OSError as error:
        raise RuntimeDirInvalid(f"can't create or read the key file {file}: {error.strerror}") from error


def refresh_key_file(root: Path, secret: Secret) -> None:
    """Restore the key file of a running node if it is missing, or update its timestamp if it is old.

    The user's other processes need this file in order to join the cluster.

    Raises:
        RuntimeDirInvalid: The file has a different key or cannot be restored.
    """
    file = root / KEY_FILE
    try:
        if not os.path.lexists(file):
            write_key_file(root, secret.texts[0])
        elif time.time() - file.stat().st_mtime > TOUCH_AFTER_S:
            os.utime(file)
        if _read_key(file) not in secret.texts:
            raise RuntimeDirInvalid(f"the key in {file} differs from the one this node started with: restart the node")
    except OSError as error:
        raise RuntimeDirInvalid(f"can't refresh the key file {file}: {error.strerror}") from error


def write_key_file(root: Path, text: str) -> None:
    """Create the key file atomically, unless it already exists.

    Raises:
        OSError: The file cannot be written.
    """
    temporary = root / f"{KEY_FILE}.{os.getpid()}-{os.urandom(4).hex()}"
    try:
        write_new(temporary, text + "\n")
        with contextlib.suppress(FileExistsError):  # another process was first, and all processes use its key
            os.link(temporary, root / KEY_FILE)
    finally:
        remove(temporary)


def _read_key(file: Path) -> str:
    descriptor = open_untrusted(file)
    with open(descriptor, "rb") as stream:
        file_stat = os.fstat(descriptor)
        data = stream.read(FILE_MAX_BYTES)
    if has_other_owner(file_stat) or is_open_to(file_stat, OTHERS_ACCESS):
        raise RuntimeDirInvalid(f"the key file {file} is not private to this user: remove it, and restart your nodes")
    text = data.decode(errors="replace").strip()
    if decode_key(text, PREFIX) is None:
        raise RuntimeDirInvalid(f"the key file {file} holds no key: remove it, and restart your nodes")
    return text

"""Per-node key pairs with an allow list, as an alternative to one shared secret.

    key file    a node's 32-byte secret key, which never leaves its host
    allow       the public keys of all nodes and clients that may connect; the same list on all hosts

Each process uses its own key pair, so both ends of a connection can identify their peer. The first `PREFIX_BYTES` bytes
of a node id are a hash of the node's public key. The remaining bytes are random, because several processes may share a
key file. A node id therefore identifies one key, and zhero enforces these rules:

- The sender id in an incoming frame must match the key with which the connection was authenticated (the ZAP user id).
- A connection to a member uses the key that matches the member's id, whatever other members claim.
- Heartbeats arrive on a separate socket for each key, and their sender ids must match that key.
- A reply to a client must come from an id that matches the key to which the client connected.

A member can still send false information about other members, but it cannot impersonate them.

Rotating a node's key takes two restarts of all nodes. First add the new public key to the allow list, and restart. When
the node uses its new key, remove the old public key from the list, and restart again.

Clients also need a key file and an entry in the allow list. A process that has only a node's address must try each
allowed key until the connection succeeds. This is practical for tens of keys, but not for hundreds.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

import zmq
from zmq.utils import z85

from zhero._model.schema.ids import NodeId
from zhero._system.errors import ConfigError
from zhero._system.lazy_dataclass import dataclass

from .files import write_new
from .secrets import ROOT_BYTES, Keyring, Keys, decode_key, encode_key, read_key_lines

SECRET_PREFIX, PUBLIC_PREFIX = "zhero-node-", "zhero-public-"
PREFIX_BYTES = 10
"""The number of bytes at the start of a node id that are a hash of the node's public key.

With 80 bits, an attacker cannot find another key that has the same hash.
"""
ALLOW_MAX_COUNT = 200
"""The most keys in an allow list."""
_ID_BYTES = 16


@dataclass(frozen=True, slots=True, repr=False)
class Identity:
    """A node's key pair and the public keys of all allowed peers, in Z85. The `repr` omits the secret key."""

    secret: bytes
    public: bytes
    allowed: tuple[bytes, ...]

    def __repr__(self) -> str:
        return f"({public_text(self.public)}, {len(self.allowed)} allowed)"

    @property
    def prefix(self) -> bytes:
        """The hash of this node's public key. The node's id must start with this hash."""
        return prefix_of(self.public)

    def keyring(self) -> Keyring:
        """Return the keys for this node's sockets, with its own key first."""
        others = [public for public in self.allowed if public != self.public]
        return Keyring(
            tuple(
                Keys(prefix_of(public).hex(), public, self.secret, self.public, self.secret)
                for public in (self.public, *others)
            ),
            is_per_node=True,
        )


def prefix_of(public: bytes) -> bytes:
    """Return the hash of a public key. Every node that uses the key must have an id that starts with this hash."""
    return hashlib.blake2b(b"zhero 1 node " + public, digest_size=PREFIX_BYTES).digest()


def new_id(prefix: bytes = b"") -> NodeId:
    return NodeId(prefix + os.urandom(_ID_BYTES - len(prefix)))


# --- text formats and files -------------------------------------------------------------------------------------------


def public_text(public: bytes) -> str:
    """Format a Z85 public key as the text that users put in `allow`."""
    return encode_key(z85.decode(public), PUBLIC_PREFIX)


def make_key_file(file: Path) -> str:
    """Write a new secret key to a private file, and return its public key as text.

    Raises:
        OSError: The file exists or cannot be written.
    """
    secret = os.urandom(ROOT_BYTES)
    text = encode_key(secret, SECRET_PREFIX)
    public = public_text(zmq.curve_public(z85.encode(secret)))
    write_new(file, f"# its public key, for `allow`: {public}\n{text}\n")
    return public


def read_identity(key_file: Path, allow: tuple[str, ...]) -> Identity:
    """Read a node's key file and the allow list.

    Args:
        allow: Public keys, and paths of files with one key per line. Lines that start with # are comments.

    Raises:
        ConfigError: A file cannot be read or has unsafe permissions, a key is invalid, or the node's own key is not
            allowed.
    """
    lines, _ = read_key_lines(key_file, "key_file", kind="private key")
    if len(lines) != 1 or (secret := _parse_key(lines[0], SECRET_PREFIX)) is None:
        raise ConfigError(f"key_file {key_file} must contain exactly one key from `zhero keygen --node`")
    allowed: list[bytes] = []
    for item in allow:
        texts = [item] if item.startswith(PUBLIC_PREFIX) else read_key_lines(Path(item), "allow", kind="public keys")[0]
        for text in texts:
            public = _parse_key(text.split()[0], PUBLIC_PREFIX)
            if public is None:
                raise ConfigError(f"allow: {text[:80]!r} is not a public key as printed by `zhero keygen --node`")
            allowed.append(public)
    allowed = list(dict.fromkeys(allowed))
    own = zmq.curve_public(secret)
    if not 1 <= len(allowed) <= ALLOW_MAX_COUNT:
        raise ConfigError(
            f"the setting `allow` has {len(allowed)} public keys, but it must have 1 to {ALLOW_MAX_COUNT}"
        )
    if own not in allowed:
        raise ConfigError(
            f"allow: the public key of key_file {key_file} is missing from the list: add {public_text(own)} to "
            "`allow` on all nodes"
        )
    return Identity(secret, own, tuple(allowed))


def _parse_key(text: str, prefix: str) -> bytes | None:
    """Parse a key that is written as `prefix` followed by base64. Return it in Z85, or None if it is invalid."""
    raw = decode_key(text, prefix)
    return None if raw is None else z85.encode(raw)

"""The values that nodes, clients and `zhero doctor` must agree on: cluster name, seeds, runtime directory and keys.

A `Cluster` object holds these values. It is always created from the settings, so all components see the same values.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Iterable
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path

from zhero._system.lazy_dataclass import dataclass
from zhero._system.os.locks import try_lock, unlock_and_close

from .addresses import LOCAL_PROBE_TIMEOUT_S, is_vacant
from .directory import NodeEntry
from .discovery import LocalDiscovery
from .identity import Identity
from .project import title_of_default_name
from .secrets import PLAIN, Keyring, Secret, keyring_of

START_LOCK_TIMEOUT_S = 2.0
"""How long a node waits for the lock that makes nodes that start together choose the same secret."""
START_LOCK_POLL_S = 0.01
SET_CLUSTER_HINT = "set `cluster` (ZHERO_CLUSTER) to the same name on all nodes and clients"


@dataclass(frozen=True, slots=True)
class Cluster:
    """The name of a cluster, and the information that is needed to find and authenticate its members.

    Attributes:
        name: The cluster name. Only nodes and clients with the same cluster name communicate.
        join: The endpoints of nodes to join. If empty, nodes are discovered on this host.
        runtime_dir: The directory for local discovery, or None for the user's default directories.
        secret: The shared secret. If None, the user's key on this host is used, unless `identity` or `insecure` is set.
        former_names: The default names under which zhero 0.1.0 has stored this cluster's journals.
        name_origin: A description of where the default name came from, or "" if the name was set explicitly.
        name_warning: A warning that unrelated programs might get the same default name, or "".
        data_dir: The directory with the cluster's journals, if any. Processes that share it find each other there.
        owns_data_dir: Whether `data_dir` is in the project, or is named after the cluster.
    """

    name: str
    join: tuple[str, ...] = ()
    runtime_dir: Path | None = None
    secret: Secret | None = None
    insecure: bool = False
    identity: Identity | None = None
    former_names: tuple[str, ...] = ()
    name_origin: str = ""
    name_warning: str = ""
    data_dir: Path | None = None
    owns_data_dir: bool = False

    @property
    def shares_user_key(self) -> bool:
        """Whether authentication uses the key that is generated for this user on this host."""
        return self.secret is None and not self.insecure and self.identity is None

    @property
    def id_prefix(self) -> bytes:
        """The required start of this process's node id: a hash of its public key, or nothing without a key file."""
        return b"" if self.identity is None else self.identity.prefix

    @property
    def seeds_id(self) -> str:
        """A value that is equal for processes with the same `join` setting, or "" without that setting."""
        return blake2b(",".join(sorted(self.join)).encode(), digest_size=8).hexdigest() if self.join else ""

    def local_discovery(self) -> LocalDiscovery:
        return LocalDiscovery(self.name, self.runtime_dir, self.data_dir)

    def keyring(self, discovery: LocalDiscovery) -> Keyring:
        """Return the encryption keys that this process uses for incoming and outgoing connections.

        Raises:
            ConfigError: The installed libzmq does not support encryption.
            RuntimeDirInvalid: The user's key file cannot be created or read, or is not private.
        """
        if self.identity is not None:
            return self.identity.keyring()
        if self.insecure:
            return PLAIN
        if self.secret is not None:
            return keyring_of(self.secret, self.name)
        generated = discovery.own_secret()
        return replace(keyring_of(generated, self.name), generated_secret=generated.texts[0])

    def was_named(self, name: str) -> bool:
        """Return whether this cluster may have had the name `name` in an earlier deployment."""
        # A default cluster name has the form `<project>-<hash of the project's path>`. If this cluster has a default
        # name, the same project with any other hash counts too. Such a name might come from a release directory that
        # has since been deleted.
        title, _, path_hash = self.name.rpartition("-")
        has_title = re.fullmatch(rf"{re.escape(title)}-[0-9a-f]{{{len(path_hash)}}}", name) is not None
        # A renamed project can have any title, so accept that only in a directory that no other project uses.
        was_renamed = self.owns_data_dir and title_of_default_name(name) is not None
        return (bool(self.name_origin) and (has_title or was_renamed)) or name in self.former_names

    @asynccontextmanager
    async def lock_secret(self) -> AsyncGenerator[None]:
        """Hold the file locks that make nodes that start together choose the same secret.

        Get the keys and register the new node inside the `with` block, so that the next node sees the chosen secret.
        """
        if not self.shares_user_key:  # There is nothing to choose.
            yield
            return
        discovery = self.local_discovery()
        async with _hold_locks(discovery.open_lock_files()):
            entries = discovery.entries()
            # The secret of a killed node must not be preferred to the secret of a running one.
            if len({entry.key for entry in entries}) > 1:
                for entry, has_stopped in zip(entries, await asyncio.gather(*map(is_gone, entries)), strict=True):
                    if has_stopped:
                        discovery.remove_stale(entry)
            yield


@asynccontextmanager
async def _hold_locks(descriptors: Iterable[int]) -> AsyncGenerator[None]:
    """Lock open files for the duration of the `with` block, and then close them.

    If other processes hold a lock for longer than `START_LOCK_TIMEOUT_S`, run the block without that lock.
    """
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        for descriptor in descriptors:
            stack.callback(unlock_and_close, descriptor)
            deadline = loop.time() + START_LOCK_TIMEOUT_S
            with suppress(OSError):  # A network file system cannot lock a directory.
                while not try_lock(descriptor) and loop.time() < deadline:
                    await asyncio.sleep(START_LOCK_POLL_S)
        yield


async def is_gone(entry: NodeEntry) -> bool:
    """Return whether a registered node has certainly stopped, because nothing listens at its endpoint."""
    return await is_vacant(entry.endpoint, LOCAL_PROBE_TIMEOUT_S)

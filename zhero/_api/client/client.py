"""The `Client`, which sends calls to a running node without joining the cluster."""

from collections.abc import Iterable
from pathlib import Path
from types import TracebackType
from typing import Self

from zhero._runtime.channel import require_no_event_loop
from zhero._runtime.client.router import NodeWait
from zhero._runtime.executor.context import refuse_in_dry_run
from zhero._runtime.settings import resolve as settings
from zhero._system.concurrency.greenlets import refuse_greenlets
from zhero._system.errors import ConfigError, Signal
from zhero._system.units import DURATION_TEXT, Duration, parse_duration

from ..hub import Hub
from ..tasks.middleware import MiddlewareLike, enqueue_middleware, parse_hub_middleware
from .channel import RemoteChannel


class Client(Hub):
    """A connection to a running cluster, for processes that enqueue and inspect jobs but do not run them.

    A client is not a member of the cluster: it stores no jobs, runs none, and never writes to the journal. It connects
    to one node of this host or of `join`, and switches to another of them if that node stops or dies.
    `docs/reference/delivery.md` describes what happens to calls in flight. Closing the client waits for the enqueues
    that are in flight.

    Use `async with` to run the client on the current event loop. In synchronous code, use `with`, which runs the client
    in a background thread, and call the methods whose names end in `_sync`.

    Example:
        ```python
        with zhero.Client() as client:
            job = client.enqueue_sync("send_email", {"to": "ann@example.com"})
            print(job.result_sync())
        ```

    Args:
        cluster: The name of the cluster. Defaults to the cluster of the current project.
        join: The endpoints of nodes to try, in any order. Local nodes with the same `join` are preferred. Defaults to
            this user's nodes on this host.
        timeout: The time limit, in seconds, for finding a node and for each reply that does not wait for a job.
            Defaults to 5. An enqueue call may take `accept_timeout` seconds longer, because it waits for replication.
            If the connected node stops, a call waits `timeout` seconds for another node, or at least 30 seconds if the
            call waits for a job's result.
        runtime_dir: The directory in which the nodes on this host register themselves.
        secret: The cluster's shared secret, as for `Node`. Defaults to this user's secret on this host.
        secret_file: A file that contains the secrets, one per line.
        insecure: Whether to connect without authentication and encryption.
        key_file: The file with this client's private key, in a cluster where each process has its own key.
        allow: The public keys of the cluster, for use with `key_file`.
        middleware: Middleware that wraps each enqueue call. Run hooks are ignored, because a client runs no jobs.

    Raises:
        ConfigError: A setting is invalid.
        NotReached: No node replied when the client was opened.
    """

    def __init__(
        self,
        cluster: str | None = None,
        join: str | list[str] | None = None,
        timeout: Duration = 5.0,
        *,
        runtime_dir: str | Path | None = None,
        secret: str | list[str] | None = None,
        secret_file: str | Path | None = None,
        insecure: bool | None = None,
        key_file: str | Path | None = None,
        allow: str | list[str] | None = None,
        middleware: Iterable[MiddlewareLike] = (),
    ) -> None:
        self._enqueue_middleware = enqueue_middleware(parse_hub_middleware(middleware))
        self.settings = settings.resolve_parameters(locals())
        timeout_s = parse_duration(timeout)
        if timeout_s is None:
            raise ConfigError(f"timeout = {timeout!r}: must be a number of seconds, a timedelta, or {DURATION_TEXT}")
        if timeout_s <= 0:
            raise ConfigError(f"timeout = {timeout!r}: this leaves no time for a reply: pass a positive duration")
        self._own_channel = RemoteChannel(self.settings, NodeWait(timeout_s))

    @property
    def _channel(self) -> RemoteChannel:
        refuse_in_dry_run()
        return self._own_channel

    def _runs_on(self, loop: object) -> bool:
        return self._own_channel.runs_on(loop)

    @property
    def cluster(self) -> str:
        """The name of the cluster."""
        return self.settings.cluster

    async def __aenter__(self) -> Self:
        refuse_greenlets()
        await self._channel.aopen()
        self._payload_max_bytes = self._channel.welcome.payload_max_bytes
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._channel.aclose(waits_for_enqueues=not _is_interruption(kind))

    def __enter__(self) -> Self:
        require_no_event_loop("with zhero.Client()", "use `async with zhero.Client()` here")
        refuse_greenlets()
        self._channel.open()
        self._payload_max_bytes = self._channel.welcome.payload_max_bytes
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._channel.close(waits_for_enqueues=not _is_interruption(kind))


def _is_interruption(kind: type[BaseException] | None) -> bool:
    """Return whether a block has ended by a cancellation or a `KeyboardInterrupt`, after which nothing may wait."""
    return kind is not None and not issubclass(kind, Exception | Signal)

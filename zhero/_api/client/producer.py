"""The `Producer`, which enqueues through a running node, or into the journal's inbox if no node is running."""

from zhero._runtime.client.router import NodeWait
from zhero._runtime.client.search import ZHERO_RUN
from zhero._runtime.executor.context import refuse_in_dry_run
from zhero._runtime.settings.settings import Settings

from ..commits.inbox_writer import InboxWriter
from ..hub import Hub
from ..tasks.middleware import Middleware
from ..tasks.task import Task
from .channel import RemoteChannel
from .session import TIMEOUT_S


class Producer(Hub):
    """A client that needs no opening or closing, survives a fork, and accepts jobs while no node is running."""

    def __init__(
        self, settings: Settings, middleware: tuple[Middleware, ...] = (), start_hint: str = ZHERO_RUN
    ) -> None:
        self.settings = settings
        self._enqueue_middleware = middleware
        self._payload_max_bytes = settings.max_payload
        self._own_channel = RemoteChannel(settings, NodeWait(TIMEOUT_S, start_hint=start_hint), InboxWriter(settings))

    @property
    def _channel(self) -> RemoteChannel:
        refuse_in_dry_run()
        return self._own_channel

    def _find_task(self, name: str) -> Task | None:
        return self._channel.tasks.get(name)

    def _check_way(self) -> None:
        self._channel.check_enqueue(None)

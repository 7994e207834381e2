"""The kombu transport for `zhero://`. It sends tasks and control commands. No Celery worker can consume from it."""

import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import date
from typing import Any
from uuid import UUID

from zhero._api.hub import Hub
from zhero._system.errors import ClusterError, ConfigError

from . import connection, control, sending
from .contract import OperationalError, find_app, serialization, signals, virtual
from .messages import TaskMessage
from .moving import has_zhero_broker

# --- embedded workers -------------------------------------------------------------------------------------------------
# Let Celery's worker for tests (`celery_worker`, `start_worker`) run although the broker URL is `zhero://`.
#
# The fixtures choose the broker `memory://`, but the variable CELERY_BROKER_URL overrides their choice. No Celery
# worker can consume from zhero, so the application uses `memory://` for as long as such a worker runs.

_URL_SETTINGS = ("broker_read_url", "broker_write_url")
"""The settings that take precedence over CELERY_BROKER_URL."""


def use_memory_broker(sender: Any, **_: Any) -> None:
    """Receive `worker_init`. If the sender is a worker for tests, change the broker until that worker has stopped."""
    testing: Any = sys.modules.get("celery.contrib.testing.worker")
    if testing is None or not isinstance(sender, testing.TestWorkController) or not has_zhero_broker(sender.app):
        return
    app, worker = sender.app, sender
    earlier = {name: app.conf.get(name) for name in _URL_SETTINGS}
    _set_urls(app, dict.fromkeys(_URL_SETTINGS, "memory://"))
    if str(app.conf.broker_read_url) != "memory://" or has_zhero_broker(app):
        _set_urls(app, earlier)
        # Celery only logs the exceptions of a receiver. This one ends the test, which would otherwise hang.
        raise SystemExit(
            "Celery's worker for tests cannot consume from zhero://: unset CELERY_BROKER_READ_URL and "
            "CELERY_BROKER_WRITE_URL in the tests"
        )

    def restore(sender: Any, **signal: Any) -> None:
        if sender is app and signal["worker"] in (worker, None):
            testing.test_worker_stopped.disconnect(restore)
            _set_urls(app, earlier)

    testing.test_worker_stopped.connect(restore, weak=False)


def _set_urls(app: Any, urls: dict[str, str | None]) -> None:
    app.conf.update(urls)
    app._pool = app.amqp._producer_pool = None  # These pools have connections to the earlier broker.
    app.control.mailbox.__dict__.pop("producer_pool", None)


# --- transport --------------------------------------------------------------------------------------------------------


_REPLY_SUFFIX = ".pidbox"
_PROPERTY_TYPES: Any = (str, bytes, int, float, type(None), list, tuple, dict, date, UUID)

_replies: dict[str, deque[dict[str, Any]]] = {}
"""The unread replies to control commands, by reply queue. Celery reads them through another connection."""

signals.worker_init.connect(use_memory_broker)  # A worker loads its transport before it sends this signal.


class Channel(virtual.Channel):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """A channel that turns published messages into calls to the cluster."""

    do_restore = False

    def basic_publish(self: Any, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> None:
        """Enqueue a task or carry out a control command.

        Raises:
            ConfigError: The message is of another kind, or has no queue.
        """
        headers, properties = message["headers"], message["properties"]
        if "task" in headers and "id" in headers:
            # Celery passes unknown options on as properties. Like AMQP, drop those that are not data.
            properties = {name: value for name, value in properties.items() if isinstance(value, _PROPERTY_TYPES)}
            properties["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
            fields = (message["content-type"], message["content-encoding"], message["body"])
            for queue in self._route(headers["task"], exchange, routing_key) if exchange else [routing_key]:
                sending.send(queue, TaskMessage(headers, {**properties, "queue": queue}, *fields))
        elif exchange.endswith(_REPLY_SUFFIX):
            self._command(serialization.loads(message["body"], message["content-type"], message["content-encoding"]))
        elif exchange != find_app().conf.event_exchange:  # The startup warning names the settings that send events.
            raise ConfigError(
                "zhero:// carries only Celery's tasks and control commands. It does not support task_protocol = 1, "
                "the result backend rpc://, or the application's own kombu messages"
            )

    def _route(self: Any, task: str, exchange: str, routing_key: str) -> list[str]:
        """Return the queues that are bound to an exchange with a routing key."""
        for queue in find_app(task).amqp.queues.values():  # With a broker, the workers declare these bindings.
            queue(self).declare()
        kind = self.state.exchanges.get(exchange, {}).get("type")
        queues = sorted(self._lookup(exchange, routing_key)) if kind in ("direct", "topic") else []
        if not queues:
            raise ConfigError(
                f"task {task}: the exchange {exchange!r} has no queue for the routing key {routing_key!r}: add one to "
                "task_queues. zhero supports direct and topic exchanges, and no broadcast queues"
            )
        return queues

    def _command(self, request: dict[str, Any]) -> None:
        answers = _ask(lambda hub: control.Command(hub, request).execute())
        if "reply_to" in request:
            queue = "{routing_key}.{exchange}".format(**request["reply_to"])
            _replies[queue] = deque(_reply(answer, request["ticket"]) for answer in answers)

    def basic_consume(self: Any, queue: str, *args: Any, **kwargs: Any) -> Any:
        """Start to read the replies to a control command.

        Raises:
            ConfigError: The queue is another one.
        """
        if not queue.endswith(_REPLY_SUFFIX) or ".reply." not in queue:
            raise ConfigError(
                "nothing can consume from zhero://. In place of `celery worker`, run `zhero run --celery MODULE:APP`. "
                "Flower, `celery events` and the result backend rpc:// need a broker"
            )
        return virtual.Channel.basic_consume(self, queue, *args, **kwargs)

    def _purge(self, queue: str) -> int:
        if queue.endswith(_REPLY_SUFFIX):
            return len(_replies.pop(queue, ()))
        return _ask(lambda hub: control.purge(hub, queue))

    def _delete(self, queue: str, *args: Any, **kwargs: Any) -> None:
        _replies.pop(queue, None)

    def queue_declare(self: Any, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Declare a queue. A passive declaration, with which programs measure a queue, returns its length."""
        declared = virtual.Channel.queue_declare(self, queue, **options)
        if passive:
            with suppress(ValueError):  # No job has used the queue.
                length = _ask(lambda hub: hub.queue_length_sync(declared.queue))
                return declared._replace(message_count=int(length))
        return declared


def _ask[T](question: Callable[[Hub], T]) -> T:
    try:
        return connection.call_blocking(question, connection.hub())
    except ClusterError as error:
        raise OperationalError(f"{type(error).__name__}: {error}") from error


def _reply(answer: dict[str, Any], ticket: str) -> dict[str, Any]:
    content_type, encoding, body = serialization.dumps(answer, "json")
    fields = {"content-type": content_type, "content-encoding": encoding, "headers": {"ticket": ticket}}
    return {"body": body, "properties": {"delivery_tag": ticket, "delivery_info": {}}, **fields}


class Transport(virtual.Transport):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """The transport that the URL scheme `zhero` names."""

    Channel = Channel
    driver_type = driver_name = "zhero"

    @property
    def default_connection_params(self) -> dict[str, None]:
        """No defaults. With a default host, kombu would warn that the URL has none."""
        return {"hostname": None, "port": None}

    def establish_connection(self: Any) -> Any:
        """Check the URL. The connection to the cluster belongs to the process, and opens at its first use.

        Raises:
            ConfigError: The URL has an address, which would be ignored.
        """
        if self.client.port or self.client.hostname not in (None, "", "localhost"):
            raise ConfigError(
                'the broker URL must be exactly "zhero://": name the cluster with zhero\'s settings, such as ZHERO_JOIN'
            )
        return virtual.Transport.establish_connection(self)

    def drain_events(self: Any, connection: object, timeout: float | None = None) -> None:
        """Deliver one reply to a control command.

        Raises:
            TimeoutError: No reply is left. Waiting is pointless, because all replies exist once the command is sent.
        """
        for queue in list(self._callbacks):
            if _replies.get(queue):
                self._deliver(_replies[queue].popleft(), queue)
                return
            _replies.pop(queue, None)
        raise TimeoutError

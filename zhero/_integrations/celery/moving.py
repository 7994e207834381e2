"""Send some queues of an application to zhero, while its broker and its workers keep the others."""

from typing import Any

from zhero._system.errors import ConfigError

from .contract import OperationalError

BROKER_URL = "zhero://"
_MOVED = "_zhero_moved_queues"


def move_queues(app: Any, *queues: str) -> None:
    """Send the tasks of these queues to zhero instead of the application's broker.

    Call this function in the module that creates the application, so that it applies in every process. Control
    commands then reach both Celery's workers and zhero's nodes. The nodes do not run `beat_schedule`.

    Example:
        ```python
        app = Celery("shop", broker="redis://")
        zhero.celery.move_queues(app, "mail")
        ```

    Args:
        app: The Celery application.
        *queues: The names of the queues.

    Raises:
        ConfigError: A name is not a string.
    """
    if not all(isinstance(queue, str) and queue for queue in queues):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise ConfigError(f"move_queues: pass each name of a queue as its own string, not {queues!r}")
    if hasattr(app, _MOVED):
        getattr(app, _MOVED).update(queues)
        return
    setattr(app, _MOVED, set(queues))
    if app.configured:
        _install(app)
    else:  # Reading the configuration now would import Django's settings too early.
        app.on_after_configure.connect(lambda **_: _install(app), weak=False)  # pyright: ignore[reportUnknownLambdaType, reportUnknownArgumentType]


def has_moved_queues(app: Any) -> bool:
    return bool(getattr(app, _MOVED, None))


def has_zhero_broker(app: Any) -> bool:
    return str(app.conf.broker_write_url).startswith(BROKER_URL)


def _install(app: Any) -> None:
    amqp, control = app.amqp, app.control
    create_sender, broadcast = amqp._create_task_sender, control.broadcast

    def create_routing_sender() -> Any:
        send = create_sender()

        def send_task_message(producer: Any, name: str, message: Any, **options: Any) -> Any:
            queue = options.get("queue") or app.conf.task_default_queue
            if getattr(queue, "name", queue) not in getattr(app, _MOVED):
                return send(producer, name, message, **options)
            with _connect(app) as connection:
                return send(amqp.Producer(connection, auto_declare=False), name, message, **options)

        return send_task_message

    def broadcast_to_both(command: str, arguments: Any = None, destination: Any = None, **options: Any) -> Any:
        replies = broadcast(command, arguments, destination, **options)
        if has_zhero_broker(app):
            return replies
        with _connect(app) as connection:
            mailbox = control.Mailbox(app.conf.control_exchange, type="fanout", accept=["json"])(connection)
            try:
                more = mailbox._broadcast(command, arguments, destination, options.get("reply", False))
            except ConfigError, OperationalError:  # The command is only for Celery's workers, or no node is running.
                if command.startswith("revoke"):
                    raise
                return replies
        return None if replies is None else replies + more

    amqp._create_task_sender = create_routing_sender
    amqp.__dict__.pop("send_task_message", None)
    control.broadcast = broadcast_to_both


def _connect(app: Any) -> Any:
    return app.amqp.Connection(BROKER_URL)

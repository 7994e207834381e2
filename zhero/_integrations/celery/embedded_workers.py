"""Let Celery's worker for tests (`celery_worker`, `start_worker`) run although the broker URL is `zhero://`.

The fixtures choose the broker `memory://`, but the variable CELERY_BROKER_URL overrides their choice. No Celery worker
can consume from zhero, so the application uses `memory://` for as long as such a worker runs.
"""

import sys
from typing import Any

from .moving import has_zhero_broker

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

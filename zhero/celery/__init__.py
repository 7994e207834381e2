"""Run a Celery application on zhero: `Celery("shop", broker="zhero://")` and `zhero.celery.node(app)`.

Celery's own code still defines, sends and traces the tasks. zhero replaces the broker, the worker and beat.

`docs/reference/celery.md` describes how each of Celery's features behaves on zhero.

The modules of this package:

    transport.py, sending.py    a published message becomes a job, in the format of `messages.py`
    forwarding.py               a message waits for a node that has its task
    deploys.py                  a call waits for code that accepts its arguments
    definitions.py              a Celery task becomes a zhero task, which `running.py` runs
    schedules.py, control.py    `beat_schedule`, and the commands of `app.control`
    nodes.py, processes.py      the node, and the setup of each process that runs tasks
    revocation.py               the record of revoked ids and stamps
    extensions.py               boot steps and strategies
    embedded_workers.py         Celery's own worker in tests
    application.py, relay.py    the same application in child processes, and the signals that they leave to the node
    moving.py                   sending only some queues to zhero

This package uses only the names that `zhero` exports, and `zhero.system` for what depends on the operating system.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .moving import move_queues
    from .nodes import CeleryNode, node

__all__ = ["CeleryNode", "move_queues", "node"]

KOMBU_PLUGIN = (None, None, "application/x-zhero")
"""The target of an entry point that makes `zhero://` work in a process that never imports this package itself.

kombu has no entry points for transports. It does load those for serializers, so this is a serializer without functions.
"""

import_module("kombu.transport").TRANSPORT_ALIASES["zhero"] = f"{__name__}.transport:Transport"


def __getattr__(name: str) -> Any:
    # kombu loads the entry point in the middle of its own import, when Celery cannot be imported yet.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(".moving" if name == "move_queues" else ".nodes", __name__), name)

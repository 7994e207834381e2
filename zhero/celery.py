"""Run a Celery application on zhero: `Celery("shop", broker="zhero://")` and `zhero.celery.node(app)`.

Celery's own code still defines, sends and traces the tasks. zhero replaces the broker, the worker and beat.

`docs/frameworks/celery.md` describes how each of Celery's features behaves on zhero.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from zhero._system.public_classes import publish

if TYPE_CHECKING:
    from zhero._integrations.celery.moving import move_queues
    from zhero._integrations.celery.nodes import CeleryNode, node

__all__ = ["CeleryNode", "move_queues", "node"]

KOMBU_PLUGIN = (None, None, "application/x-zhero")
"""The target of an entry point that makes `zhero://` work in a process that never imports this module itself.

kombu has no entry points for transports. It does load those for serializers, so this is a serializer without functions.
"""

import_module("kombu.transport").TRANSPORT_ALIASES["zhero"] = "zhero._integrations.celery.transport:Transport"


def __getattr__(name: str) -> Any:
    # kombu loads the entry point in the middle of its own import, when Celery cannot be imported yet.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = import_module("zhero._integrations.celery." + ("moving" if name == "move_queues" else "nodes"))
    publish(__name__, value := getattr(module, name))
    return value

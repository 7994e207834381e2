"""The requests of the application: `GET /NAME/ARGUMENT` calls the handler that was registered under that name."""

import json

from .recording import record

HANDLERS = {}
TRAFFIC = {}
"""Request name -> seconds between two requests. With 0 the request is sent once, when the load begins."""


def route(*, every_s=None):
    """Register a handler. With `every_s` the load generator calls it regularly, with a new key each time."""

    def register(handler):
        HANDLERS[handler.__name__] = handler
        if every_s is not None:
            TRAFFIC[handler.__name__] = every_s
        return handler

    return register


def follow_up(handler, argument, after_s=0.0):
    """Build a reply that makes the load generator send one more request, to another instance if there is one."""
    return {"then": [handler.__name__, argument, after_s]}


async def respond(node, path):
    """Handle one request and return status and body. An exception is recorded as an error returned to a user."""
    name, _, argument = path.strip("/").partition("/")
    if name == "traffic":
        return 200, json.dumps(TRAFFIC).encode()
    try:
        return 200, json.dumps(await HANDLERS[name](node, argument)).encode()
    except Exception as error:
        record("error", request=name, error=repr(error))
        return 500, json.dumps(repr(error)).encode()

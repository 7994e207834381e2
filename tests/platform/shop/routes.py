"""The requests of the application: `GET /NAME/ARGUMENT` calls the handler that was registered under that name."""

import json

import zhero.web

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


async def probe(node, path):
    """Return the status with which zhero answers a health probe."""
    messages = []

    async def receive():
        return {"type": "http.request"}

    async def send(message):
        messages.append(message)

    scope = {"type": "http", "method": "GET", "path": path, "query_string": b"", "headers": []}
    await zhero.web.app(node, allow=lambda request: False)(scope, receive, send)
    return messages[0]["status"]


async def respond(node, path):
    """Handle one request and return status and body. An exception is recorded as an error returned to a user."""
    name, _, argument = path.strip("/").partition("/")
    if name == "traffic":
        return 200, json.dumps(TRAFFIC).encode()
    if name == "ready":
        return await probe(node, path), b"true"
    try:
        return 200, json.dumps(await HANDLERS[name](node, argument)).encode()
    except Exception as error:
        record("error", request=name, error=repr(error))
        return 500, json.dumps(repr(error)).encode()

"""The application for ASGI servers. The lifespan starts and stops the node."""

from .node import make_node
from .recording import record_up
from .routes import respond


async def application(scope, receive, send):
    if scope["type"] == "lifespan":
        await receive()
        async with make_node() as node:
            scope["state"]["node"] = node
            await send({"type": "lifespan.startup.complete"})
            record_up()
            await receive()
        await send({"type": "lifespan.shutdown.complete"})
        return
    status, body = await respond(scope["state"]["node"], scope["path"])
    await send({"type": "http.response.start", "status": status})
    await send({"type": "http.response.body", "body": body})

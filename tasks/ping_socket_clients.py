"""The task `pingSocketClients`, with which every node pings its own TCP clients and drops the dead ones.

Your server must add a `SocketClient` to `clients` for each new connection, call `mark_alive` whenever it receives data,
and remove the client when it disconnects. `examples/chat_server.py` shows how. A client must reply to the line `ping`
with any line.

The server and the node must share an event loop, because asyncio streams cannot be used from another loop. Start the
node with `async with zhero.Node(...)` in the server's program.
"""

import asyncio

import zhero


class SocketClient:
    """A client that is connected to this process."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        self._received_data = asyncio.Event()

    def mark_alive(self) -> None:
        """Record that the client has sent data."""
        self._received_data.set()

    async def is_alive(self, timeout_s: float) -> bool:
        """Send a ping, and return whether the client replies within `timeout_s` seconds."""
        self._received_data.clear()
        try:
            async with asyncio.timeout(timeout_s):
                self.writer.write(b"ping\n")
                await self.writer.drain()
                await self._received_data.wait()
        except TimeoutError, ConnectionError:
            return False
        return True


clients: set[SocketClient] = set()
"""The clients that are connected to this process."""


@zhero.task(name="pingSocketClients", scope="all", frequency="1m")
async def ping_socket_clients(timeout_s: float = 5.0) -> dict[str, int]:
    """Ping all clients of this process, and drop those that do not reply within `timeout_s` seconds.

    Returns:
        The numbers of "alive" and "dropped" clients on this node.
    """
    pinged = list(clients)
    alive = await asyncio.gather(*[client.is_alive(timeout_s) for client in pinged])
    dead = [client for client, answered in zip(pinged, alive, strict=True) if not answered]
    for client in dead:
        clients.discard(client)
        client.writer.transport.abort()  # close() would wait until the client has read the buffered data
    return {"alive": len(pinged) - len(dead), "dropped": len(dead)}

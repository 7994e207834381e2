"""A TCP chat server that uses the task `pingSocketClients` to drop dead connections.

Run it from the root of the repository, because it imports `tasks/ping_socket_clients.py`:

    python -m examples.chat_server

Two clients connect. Ann answers pings, but Bob does not, as if his machine had lost power. The task closes Bob's
connection and keeps Ann's. This example runs the task directly; in production, it runs once a minute.
"""

import asyncio

import zhero
from tasks.ping_socket_clients import SocketClient, clients, ping_socket_clients


async def chat(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve one client, and forward each line that it sends to the other clients."""
    client = SocketClient(writer)
    clients.add(client)
    try:
        async for line in reader:
            client.mark_alive()
            if line != b"pong\n":
                for other in clients - {client}:
                    other.writer.write(line)
    except ConnectionError:
        pass  # treat it as a normal disconnect
    finally:
        clients.discard(client)
        writer.close()


async def answer_pings(port: int) -> None:
    """Connect as a healthy client, and answer every ping."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    async for line in reader:
        if line == b"ping\n":
            writer.write(b"pong\n")
    writer.close()


async def main() -> None:
    server = await asyncio.start_server(chat, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server, zhero.Node(tasks=[ping_socket_clients], name="chat-1"):
        ann = asyncio.create_task(answer_pings(port))
        _, bob = await asyncio.open_connection("127.0.0.1", port)
        while len(clients) < 2:
            await asyncio.sleep(0.01)

        print("connected:", len(clients))
        print("ping result:", await ping_socket_clients.run(timeout_s=1))
        print("connected:", len(clients))

        bob.close()
        for client in clients:
            client.writer.close()
        await ann
        while clients:
            await asyncio.sleep(0.01)


if __name__ == "__main__":
    asyncio.run(main())

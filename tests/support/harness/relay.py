"""A round-robin TCP proxy that can delay responses, to simulate a load balancer or a slow link to etcd."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from contextlib import suppress


class Relay:
    """Forwards each connection to the next of `ports`. It runs in its own thread until `close`."""

    def __init__(self, ports: Sequence[int]) -> None:
        self.delay = 0.0
        """The latency of responses in seconds. It can be changed at any time."""
        self.connection_counts = dict.fromkeys(ports, 0)
        """The number of connections to each port."""
        self.port = 0
        self._ports, self._listening = ports, threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)
        self._thread.start()
        assert self._listening.wait(10)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._closed.set)
        self._thread.join()

    async def _serve(self) -> None:
        self._loop, self._closed = asyncio.get_running_loop(), asyncio.Event()
        server = await asyncio.start_server(self._handle, "127.0.0.1")
        self.port = int(server.sockets[0].getsockname()[1])
        self._listening.set()
        await self._closed.wait()
        server.close()

    async def _handle(self, client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        port = self._ports[sum(self.connection_counts.values()) % len(self._ports)]
        self.connection_counts[port] += 1
        with suppress(OSError):  # The server or the client has disconnected.
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
            try:
                tasks = (
                    asyncio.create_task(_forward(client_reader, server_writer)),
                    asyncio.create_task(self._forward_delayed(server_reader, client_writer)),
                )
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in tasks:
                    task.cancel()
            finally:
                server_writer.close()
        client_writer.close()

    async def _forward_delayed(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        """Forward data with added latency but undiminished throughput."""
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while True:
                due, data = await in_flight.get()
                await asyncio.sleep(due - self._loop.time())
                sink.write(data)
                await sink.drain()

        delivery = asyncio.create_task(deliver())
        try:
            while data := await source.read(1 << 16):
                in_flight.put_nowait((self._loop.time() + self.delay, data))
        finally:
            delivery.cancel()


async def _forward(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    while data := await source.read(1 << 16):
        sink.write(data)
        await sink.drain()

"""A relay for TCP connections, which takes each to the next of several servers, and whose answers may come late."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from contextlib import suppress


class Relay:
    """Open from the beginning to `close`, on a thread of its own."""

    def __init__(self, ports: Sequence[int]) -> None:
        self.late = 0.0
        """Seconds that each answer is on its way; may be changed at any time."""
        self.taken = dict.fromkeys(ports, 0)
        """Connections so far, by server."""
        self.port = 0
        self._ports, self._open = ports, threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)
        self._thread.start()
        assert self._open.wait(10)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._over.set)
        self._thread.join()

    async def _serve(self) -> None:
        self._loop, self._over = asyncio.get_running_loop(), asyncio.Event()
        server = await asyncio.start_server(self._meet, "127.0.0.1")
        self.port = int(server.sockets[0].getsockname()[1])
        self._open.set()
        await self._over.wait()
        server.close()

    async def _meet(self, asking: asyncio.StreamReader, answered: asyncio.StreamWriter) -> None:
        port = self._ports[sum(self.taken.values()) % len(self._ports)]
        self.taken[port] += 1
        with suppress(OSError):  # the server, or who asks it, is gone
            answers, asked = await asyncio.open_connection("127.0.0.1", port)
            try:
                ways = (
                    asyncio.create_task(_carry(asking, asked)),
                    asyncio.create_task(self._carry_late(answers, answered)),
                )
                await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
                for way in ways:
                    way.cancel()
            finally:
                asked.close()
        answered.close()

    async def _carry_late(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        """Without holding up what comes behind it: late, not slow."""
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while True:
                due, data = await under_way.get()
                await asyncio.sleep(due - self._loop.time())
                sink.write(data)
                await sink.drain()

        delivery = asyncio.create_task(deliver())
        try:
            while data := await source.read(1 << 16):
                under_way.put_nowait((self._loop.time() + self.late, data))
        finally:
            delivery.cancel()


async def _carry(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    while data := await source.read(1 << 16):
        sink.write(data)
        await sink.drain()

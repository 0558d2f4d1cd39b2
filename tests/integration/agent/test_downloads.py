"""Tests that a slow download counts as progress until it stalls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from disttrain_contract.env import RunConfig
from support.fakes.task_agent import UID
from support.harness.agent_process import AgentProcess, make_assignment, python, until
from support.harness.agent_server import Rig

DOWNLOAD = """
import os, socket
{before}
connection = socket.create_connection(("127.0.0.1", {port}))
while connection.recv(65536):
    pass
"""
CONNECT = "from disttrain_runtime.rank.connection import connect; connect()"


@pytest.mark.parametrize("before", ["os.fork() and os.wait()", CONNECT], ids=["child", "with-heartbeat"])
async def test_download_is_progress_until_it_stalls(
    connected_agent: Callable[[RunConfig], AgentProcess], rig: Rig, before: str
) -> None:
    writers: list[asyncio.StreamWriter] = []
    server = await asyncio.start_server(lambda _, writer: writers.append(writer), "127.0.0.1")
    program = python(DOWNLOAD.format(before=before, port=server.sockets[0].getsockname()[1]))
    connected_agent(replace(program, processes_per_worker=1, hang_timeout_seconds=4.0)).start()
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(1, processes=1)))
    await until(lambda: writers)
    try:
        for _ in range(300):
            report = rig.hub.report_of(UID).report
            if report.stall or report.transfer_seconds > 5:
                break
            writers[0].write(bytes(40_000))
            await asyncio.sleep(0.1)
        assert report.stall is None and report.transfer_seconds > 5
        await until(lambda: rig.hub.report_of(UID).report.stall)
    finally:
        writers[0].close()
        server.close()

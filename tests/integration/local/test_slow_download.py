"""Tests that a replacement pod's download may outlast the timeout of a recovery from memory."""

from __future__ import annotations

import socket
import time
from pathlib import Path

import pytest

from tests.support.harness.local_run import LocalRun

pytestmark = [pytest.mark.torch, pytest.mark.more]

SCRIPT = """
import os, socket, sys, time
import torch

def main():
    if os.environ["DISTTRAIN_INCARNATION"] == "2" and os.environ["RANK"] == "1":
        socket.create_connection(("127.0.0.1", int(sys.argv[1]))).makefile("rb").read()
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(100_000):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.2)

main()
"""


def test_slow_download_does_not_end_recovery(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(120)
        command = ["python", "train.py", str(server.getsockname()[1])]
        with LocalRun(
            tmp_path, command, workers=2, recovery={"resumeLoops": True, "timeoutSeconds": 30}, snapshot_steps=1
        ) as run:
            run.wait_for_step(5)
            run.kill_worker(1)
            with server.accept()[0] as connection:
                for _ in range(400):
                    connection.sendall(bytes(10_000))
                    time.sleep(0.1)
            run.wait_until(lambda: "recoverSeconds" in run.status["recovery"]["last"])
            assert (run.status["incarnation"], run.status["recovery"]["last"]["method"]) == (2, "Memory")

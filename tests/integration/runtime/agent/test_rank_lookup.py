"""Tests which processes count as ranks."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from disttrain_runtime.agent.ranks.rank_lookup import find_ranks, identify_rank

ROOT = Path(__file__).resolve().parents[4]
NAMED = "from disttrain_runtime.system.process import set_process_name; set_process_name({!r}); "
SLEEP = "import time; print('here', flush=True); time.sleep(60)"
AGENT_PID = os.getpid()


class Pod:
    """Starts processes as the agent does. The test process plays the agent."""

    def __init__(self) -> None:
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, code: str = SLEEP, *, name: str = "", new_session: bool = True, **environment: str) -> int:
        code = NAMED.format(name) + code if name else code
        process = subprocess.Popen(
            [sys.executable, "-c", code],
            env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT / "trainer_image")} | environment,
            stdout=subprocess.PIPE, start_new_session=new_session,
        )  # fmt: skip
        self.processes.append(process)
        assert process.stdout is not None and process.stdout.readline() == b"here\n"
        return process.pid


@pytest.fixture
def pod() -> Iterator[Pod]:
    result = Pod()
    yield result
    for process in result.processes:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)  # Include its children.
        process.kill()
        process.communicate()


@pytest.mark.parametrize(
    ("name", "environment", "rank"),
    [
        ("rank-3", {}, 3),
        ("rank-3", {"RANK": "1"}, 3),  # A forked rank shows the fork server's environment.
        ("python", {"RANK": "1"}, 1),
        ("torchrun", {"RANK": "4"}, 4),
        ("bash", {"RANK": "1", "NODE_RANK": "1"}, None),
        ("fork-server", {"RANK": "1"}, None),
        ("python", {}, None),
        ("python", {"RANK": "many"}, None),
        ("rank-3x", {}, None),
    ],
)
def test_identify_rank(name: str, environment: dict[str, str], rank: int | None) -> None:
    assert identify_rank(name, environment) == rank


def test_find_ranks_excludes_other_processes(pod: Pod) -> None:
    named = pod.start(name="rank-3")
    executed = pod.start(RANK="4")
    pod.start(name="fork-server")
    pod.start(name="rank-5", new_session=False)  # An orphaned DataLoader worker.
    pod.start(f"import os\nif os.fork():\n {SLEEP}\nelse:\n import time; time.sleep(60)", RANK="6")
    result = sorted(find_ranks(AGENT_PID), key=lambda r: r.rank)
    assert [(r.rank, r.pid) for r in result[:2]] == [(3, named), (4, executed)]
    assert [r.rank for r in result] == [3, 4, 6], "the child of rank 6 is no second rank 6"
    assert not list(find_ranks(named))

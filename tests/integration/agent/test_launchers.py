"""Tests how the agent takes the place of torchrun in a shell line. The ranks import no torch, so these are fast."""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from support.harness.agent_process import AgentProcess, until

MakeAgent = Callable[[RunConfig], AgentProcess]
Start = Callable[..., AgentProcess]
RANK = """
import os, resource, signal, sys, time
def save(*_):
    time.sleep(0.3)
    print("saved", os.environ["RANK"], flush=True)
    sys.exit(0)
signal.signal(signal.SIGTERM, save)
e = os.environ
print(f"rank={e['RANK']}/{e['WORLD_SIZE']} parent={os.getppid()} cwd={os.path.basename(os.getcwd())} a={e.get('A')}",
      f"files={resource.getrlimit(resource.RLIMIT_NOFILE)[0]} pet={'PET_NNODES' in e} args={sys.argv[1:]}", flush=True)
if "wait" in sys.argv:
    time.sleep(100)
sys.exit(3 if "fail" in sys.argv else 0)
"""
PROGRAM = "--no-python python3 -B"
"""The option -B keeps the agent from starting a fork server, which would import torch."""
TORCHRUN = f"torchrun {PROGRAM}"


@pytest.fixture
def start(standalone_agent: MakeAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Return a function that starts an agent whose command is a line of shell, next to the folder `job`."""
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job").mkdir()
    (tmp_path / "job/rank.py").write_text(RANK)

    def start(text: str, **fields: Any) -> AgentProcess:
        fields = {"command": ("bash", "-c", text), "processes_per_worker": 2, "grace_seconds": 8.0, **fields}
        return standalone_agent(RunConfig(**fields)).start()

    return start


async def test_ranks_inherit_from_shell_and_line_continues(start: Start, tmp_path: Path) -> None:
    (tmp_path / "job/run.sh").write_text(
        f"echo setup $RANK/$WORLD_SIZE; ulimit -Sn 777; export PYTHONPATH=.\n"
        f"A=1 torchrun --nnodes=$WORLD_SIZE --node_rank=$RANK --rdzv_endpoint=gone-0:1 "
        f"{PROGRAM} rank.py '$(RANK)' '$(a b)'\n"
        f"{TORCHRUN} rank.py second > second.log && echo done\n"
    )
    agent = start("cd job && bash run.sh")
    assert await agent.wait_for_exit() == 0, agent.output
    for rank in (0, 1):
        expected = f"[rank {rank}] rank={rank}/2 parent={agent.pid} cwd=job a=1 files=777 pet=False args="
        expected += "['$(RANK)', '$(a b)']"
        assert expected in agent.output
    assert re.findall(r"\] (setup \S+|done)", agent.output) == ["setup 0/1", "done"]
    assert (tmp_path / "job/second.log").read_text().count("second") == 2 and "['second']" not in agent.output


async def test_direct_torchrun_has_no_launcher_process(start: Start) -> None:
    command = ("torchrun", "--nnodes=$(WORLD_SIZE)", "--nproc-per-node=3", *PROGRAM.split(), "job/rank.py")
    agent = start("", command=command, processes_per_worker=None)
    assert await agent.wait_for_exit() == 0, agent.output
    assert agent.output.count(f"/3 parent={agent.pid}") == 3 and "has reached" not in agent.output


async def test_failed_rank_is_not_hidden_by_pipe(start: Start) -> None:
    agent = start(f"{TORCHRUN} job/rank.py fail 2>&1 | cat; echo continued")
    assert await agent.wait_for_exit() == 3
    assert "args=['fail']" in agent.output and "continued" not in agent.output


async def test_progress_bar_passes_a_pipe_unchanged(start: Start, tmp_path: Path) -> None:
    (tmp_path / "job/bar.py").write_text("import os, time; os.write(2, b'\\r1%\\r2%'); time.sleep(100)")
    agent = start(f"{TORCHRUN} job/bar.py 2>&1 | tee log")
    await until(lambda: "2%\n" in agent.output)
    assert b"\r1%\r2%" in (tmp_path / "log").read_bytes() and b"%\n" not in (tmp_path / "log").read_bytes()


async def test_failed_command_after_launcher_fails_pod(start: Start) -> None:
    assert await start(f"{TORCHRUN} job/rank.py && exit 5").wait_for_exit() == 5


async def test_sigterm_reaches_ranks_and_then_shell(start: Start, tmp_path: Path) -> None:
    agent = start(f"trap 'echo cleanup' EXIT; {TORCHRUN} job/rank.py wait | tee log; echo continued")
    await until(lambda: agent.output.count("args=") == 2)
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert (tmp_path / "log").read_text().count("saved") == 2
    assert "cleanup" in agent.output and "continued" not in agent.output


@pytest.mark.parametrize("end", ["kill $!; wait; true", "true"], ids=["signal", "no-wait"])
async def test_lost_launcher_is_never_success(start: Start, end: str) -> None:
    agent = start(f"{TORCHRUN} job/rank.py wait & until grep -q args= stdout; do sleep 0.05; done; {end}")
    assert await agent.wait_for_exit() == 1
    assert "ended before its ranks had finished" in agent.output


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"N=4; torchrun --nproc_per_node=$N {PROGRAM} job/rank.py || true", "processesPerWorker to 4"),
        (f"$(echo tor)chrun --nnodes=1:2 --nproc-per-node=3 {PROGRAM} job/rank.py", "Set spec.launch to PerPod"),
        ("mpirun python job/rank.py", "Write `torchrun job/rank.py`"),
    ],
)
async def test_refusal_at_run_time(start: Start, text: str, expected: str) -> None:
    agent = start(text)
    assert await agent.wait_for_exit() == 64
    failure = agent.termination_report.failure
    assert failure is not None and failure.failure_class is FailureClass.LAUNCH and expected in failure.message
    assert "args=" not in agent.output


async def test_hidden_launcher_is_replaced_with_one_process(start: Start) -> None:
    agent = start(f"$(echo tor)chrun --nproc-per-node=2 {PROGRAM} job/rank.py", processes_per_worker=None)
    assert await agent.wait_for_exit() == 0
    assert agent.output.count(f"/2 parent={agent.pid}") == 2


@pytest.mark.parametrize("size", ["", "--nproc-per-node=3", "--nnodes=1:2"])
async def test_hidden_launcher_of_several_copies_starts_one_group(start: Start, size: str) -> None:
    agent = start(f"$(echo tor)chrun {size} {PROGRAM} job/rank.py && echo done", processes_per_worker=3)
    assert await agent.wait_for_exit() == 0, agent.output
    assert agent.output.count(f"/3 parent={agent.pid}") == 3 and agent.output.count("] done") == 1


async def test_hidden_launcher_of_one_rank_is_its_helper(start: Start) -> None:
    agent = start(f'if [ "$RANK" = 0 ]; then $(echo tor)chrun --standalone {PROGRAM} job/rank.py; fi; echo done')
    assert await agent.wait_for_exit() == 0, agent.output
    assert "args=" in agent.output and agent.output.count("] done") == 2


async def test_pip_installs_once_for_all_ranks(start: Start, tmp_path: Path) -> None:
    # The environment of the tests has no pip, so a module of that name counts the installations.
    (tmp_path / "pip.py").write_text("open('installed', 'a').write('x')")
    agent = start("python3 -m pip install x && cat installed && echo", launch="PerRank", processes_per_worker=3)
    assert await agent.wait_for_exit() == 0
    assert len(re.findall(r"\[rank \d\] x\n", agent.output)) == 3


async def test_pip_uninstalls_once_for_all_ranks(start: Start, tmp_path: Path) -> None:
    (tmp_path / "pip.py").write_text("import sys; open('calls', 'a').write(sys.argv[1] + ' ')")
    agent = start("python3 -m pip uninstall x && python3 -m pip install x", launch="PerRank")
    assert await agent.wait_for_exit() == 0
    assert (tmp_path / "calls").read_text() == "uninstall install "

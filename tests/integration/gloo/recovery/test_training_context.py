"""A plain DDP script with `TrainingContext`: under a real agent, under torchrun and under plain Python."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dev.ports import allocate_port
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.exits import ExitCode
from disttrain_contract.messages import AgentState
from support.cases import more
from support.harness.agents import UID, assignment, latest_report
from tests.support.harness.agent_process import ROOT, AgentProcess, is_alive, until
from tests.support.harness.agent_server import Rig

pytestmark = [pytest.mark.torch, pytest.mark.timeout(400)]

SCRIPT = str(ROOT / "tests/support/tasks/context_script.py")
STEPS = 24
TIMEOUT_SECONDS = 180


def parse_starts(output: str, rank: int) -> list[tuple[int, int]]:
    """Return the PID and the step of each call of the train function on one rank."""
    return [(int(pid), int(step)) for pid, step in re.findall(rf"train: rank {rank} pid (\d+) step (\d+)", output)]


def parse_weights(output: str, ranks: int = 3) -> str:
    digests = re.findall(r"result: rank \d weights (\w+)", output)
    assert len(digests) == ranks and len(set(digests)) == 1, output
    return digests[0]


def run_script(folder: Path, *args: str, ranks: int = 1) -> subprocess.CompletedProcess[str]:
    """Run the script without an agent, with torchrun if there are several ranks."""
    torchrun = ["-m", "torch.distributed.run", f"--nproc-per-node={ranks}", f"--master-port={allocate_port()}"]
    return subprocess.run(
        [sys.executable, *(torchrun if ranks > 1 else []), SCRIPT, *args],
        env=os.environ | {"PYTHONPATH": str(ROOT / "trainer_image"), "FOLDER": str(folder)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
    )


def make_run(*args: str, ranks: int = 3, every_steps: int | None = 10_000) -> RunConfig:
    return RunConfig(
        command=(sys.executable, SCRIPT),
        args=args,
        processes_per_worker=ranks,
        checkpoint=CheckpointConfig(every_steps=every_steps, asynchronous=False),
        hang_timeout_seconds=60,
    )


@cache
def train_undisturbed(*args: str, ranks: int = 3) -> str:
    """Return the digest of the weights after a run without faults."""
    with TemporaryDirectory() as folder:
        agent = AgentProcess(Path(folder), make_run(*args, ranks=ranks, every_steps=None)).start()
        try:
            assert agent._process is not None and agent._process.wait(TIMEOUT_SECONDS) == 0, agent.output
            return parse_weights(agent.output, ranks)
        finally:
            agent.cleanup()


@dataclass
class Operator:
    """Runs one agent and starts a new incarnation after each failure that it reports."""

    rig: Rig
    folder: Path
    agents: list[AgentProcess] = field(default_factory=list)
    incarnation: int = 1

    async def run(self, run: RunConfig, ranks_after_failure: int | None = None) -> AgentProcess:
        url, ranks = f"wss://localhost:{self.rig.port}", run.processes_per_worker or 1
        agent = AgentProcess(self.folder, run, url, self.rig.certificates.ca, volume=self.folder / "volume").start()
        self.agents.append(agent)
        await until(lambda: self.rig.hub.assign(UID, assignment(1, processes=ranks)), "the agent")

        def has_exited() -> bool:
            report = latest_report(self.rig, self.incarnation)
            if report is not None and report.state is AgentState.FAILED:
                self.incarnation += 1
                assert self.incarnation < 6, agent.output
                self.rig.hub.assign(
                    UID,
                    assignment(
                        self.incarnation,
                        processes=ranks_after_failure or ranks,
                        joins_survivors=report.in_process_ranks > 0,
                    ),
                )
            return not is_alive(agent.pid)

        await until(has_exited, "the end of the job", seconds=TIMEOUT_SECONDS)
        assert await agent.wait_for_exit() == 0, agent.output
        return agent


@pytest.fixture
def operator(rig: Rig, tmp_path: Path) -> Iterator[Operator]:
    operator = Operator(rig, tmp_path)
    yield operator
    for agent in operator.agents:
        print(agent.output)  # pytest shows it if the test fails.
        agent.cleanup()


@pytest.mark.more
async def test_killed_rank_is_replaced_without_losing_a_step(operator: Operator) -> None:
    agent = await operator.run(make_run("--fault=SIGKILL:1:backward:11"))
    for rank in (0, 2):
        (pid, first_step), (later_pid, later_step) = parse_starts(agent.output, rank)
        assert (later_pid, first_step, later_step) == (pid, 0, 11)
    (pid, _), (replacement_pid, step) = parse_starts(agent.output, 1)
    assert replacement_pid != pid and step == 11
    assert parse_weights(agent.output) == train_undisturbed()
    assert agent.output.count(f"batches {STEPS} ") == 3, "the buffers of the failed step were rolled back"
    report = agent.termination_report
    assert report.progress is not None and (report.progress.step, report.progress.epoch) == (STEPS, 2)
    assert set(report.progress.metrics) >= {"lr"}
    assert (operator.folder / f"volume/mnist/checkpoints/step-{STEPS:08d}").is_dir()


@pytest.mark.parametrize(
    ("args", "restarts"),
    more(
        (["--fault=SIGKILL:0:backward:0", "--fault=SIGKILL:1:backward:8"], [0, 8]),
        (["--fault=SIGKILL:1:evaluation:16"], [16]),
        (["--fault=SIGKILL:1:backward:13", "--loader-workers=1"], [13]),
        (["--fault=SIGKILL:1:updated:11", "--snapshot"], [11]),
    ),
)
async def test_survivor_resumes_exactly(operator: Operator, args: list[str], restarts: list[int]) -> None:
    agent = await operator.run(make_run(*args))
    pids, steps = zip(*parse_starts(agent.output, 2), strict=True)
    assert len(set(pids)) == 1 and list(steps) == [0, *restarts]
    assert parse_weights(agent.output) == train_undisturbed()


@pytest.mark.more
async def test_accumulated_steps_are_repeated_together(operator: Operator) -> None:
    agent = await operator.run(make_run("--accumulate=3", "--fault=SIGKILL:1:backward:11"))
    assert [step for _, step in parse_starts(agent.output, 0)] == [0, 9]
    assert parse_weights(agent.output) == train_undisturbed("--accumulate=3")


@pytest.mark.more
@pytest.mark.parametrize(("every_steps", "restart"), [(10, 10), (10_000, 0)])
async def test_failure_after_update_falls_back(operator: Operator, every_steps: int, restart: int) -> None:
    run = make_run("--fault=SIGKILL:1:updated:11", every_steps=every_steps)
    agent = await operator.run(run)
    (pid, _), (later_pid, step) = parse_starts(agent.output, 0)
    assert (later_pid, step) == (pid, restart)
    assert parse_weights(agent.output) == train_undisturbed()


@pytest.mark.more
async def test_rank_local_state_is_restored_from_peers(operator: Operator) -> None:
    agent = await operator.run(make_run("--rank-local", "--fault=SIGKILL:1:updated:13"))
    (pid, _), (later_pid, step) = parse_starts(agent.output, 0)
    assert (later_pid, step) == (pid, 13)
    assert sorted(map(int, re.findall(r"counter (\d+)", agent.output))) == [STEPS, 2 * STEPS, 3 * STEPS]
    assert parse_weights(agent.output) == train_undisturbed()


@pytest.mark.more
async def test_plain_ddp_wrapper_recovers(operator: Operator) -> None:
    """With two ranks, the order of summation does not depend on DDP's buckets."""
    agent = await operator.run(make_run("--plain-ddp", "--fault=SIGKILL:1:backward:11", ranks=2))
    assert [step for _, step in parse_starts(agent.output, 0)] == [0, 11]
    assert parse_weights(agent.output, 2) == train_undisturbed(ranks=2)


@pytest.mark.more
async def test_smaller_group_continues_the_epoch(operator: Operator) -> None:
    agent = await operator.run(make_run("--fault=SIGKILL:2:backward:10"), ranks_after_failure=2)
    parse_weights(agent.output, 2)
    progress = agent.termination_report.progress
    # Two steps of 12 samples equal three steps of 8, which leaves 9 steps of that epoch and 12 of the next.
    assert progress is not None and progress.step == 10 + 9 + 12


@pytest.mark.more
async def test_sigterm_saves_and_next_agent_resumes(tmp_path: Path) -> None:
    run, volume = make_run("--fault=SIGSTOP:1:backward:11"), tmp_path / "volume"
    agent = AgentProcess(tmp_path, run, volume=volume).start()
    try:
        await until((tmp_path / "SIGSTOP:1:backward:11").exists, "step 11", seconds=TIMEOUT_SECONDS)
        stat = Path(f"/proc/{(pid := parse_starts(agent.output, 1)[0][0])}/stat")
        await until(lambda: ") T " in stat.read_text(), "the rank to pause")
        agent.signal(signal.SIGTERM)
        status = stat.with_name("status")
        await until(lambda: not re.search(r"ShdPnd:\s0+\n", status.read_text()), "the signal to reach the rank")
        os.kill(pid, signal.SIGCONT)
        assert await agent.wait_for_exit() == ExitCode.STOPPED, agent.output
        assert "result:" not in agent.output, "the code after ctx.run() does not run"
        progress = agent.termination_report.progress
        assert progress is not None and 11 < progress.step < STEPS

        agent = AgentProcess(tmp_path, run, volume=volume).start()
        await until(lambda: not is_alive(agent.pid), "the end of the job", seconds=TIMEOUT_SECONDS)
        assert [step for _, step in parse_starts(agent.output, 0)] == [progress.step]
        assert parse_weights(agent.output) == train_undisturbed()
    finally:
        agent.cleanup()


@pytest.mark.more
def test_plain_python_saves_on_sigterm_and_resumes(tmp_path: Path) -> None:
    args = (f"--checkpoints={tmp_path / 'checkpoints'}", "--fault=SIGTERM:0:backward:11")
    stopped = run_script(tmp_path, *args)
    assert stopped.returncode == ExitCode.STOPPED and "result:" not in stopped.stdout, stopped.stderr
    last_step = int(re.findall(r"^step (\d+)", stopped.stdout, re.MULTILINE)[-1])
    resumed = run_script(tmp_path, *args)
    assert [step for _, step in parse_starts(resumed.stdout, 0)] == [last_step], resumed.stderr
    assert parse_weights(resumed.stdout, 1) == train_undisturbed(ranks=1)
    finished = run_script(tmp_path, *args)
    assert parse_weights(finished.stdout, 1) == train_undisturbed(ranks=1), "a finished run trains no further"


@pytest.mark.more
def test_torchrun_resumes_from_checkpoint(tmp_path: Path) -> None:
    checkpoints = tmp_path / "checkpoints"
    args = (f"--checkpoints={checkpoints}", "--fault=SIGTERM:1:backward:11")
    assert run_script(tmp_path, *args, ranks=3).returncode != 0
    resumed = run_script(tmp_path, *args, ranks=3)
    ((_, step),) = parse_starts(resumed.stdout, 0)
    assert 11 < step < STEPS
    assert parse_weights(resumed.stdout) == train_undisturbed()

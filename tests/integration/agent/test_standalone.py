"""Tests a real agent without an operator, through its exit code, log and termination message."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from support.harness.agent_process import ROOT, AgentProcess, children, is_alive, memory_cgroup, python, until

MakeAgent = Callable[[RunConfig], AgentProcess]


async def test_single_worker_runs_without_operator(standalone_agent: MakeAgent) -> None:
    program = "import os; print('rank', os.environ['RANK'], 'of', os.environ['WORLD_SIZE'])"
    agent = standalone_agent(python(program)).start()
    assert await agent.wait_for_exit() == 0
    assert "[rank 0] rank 0 of 2\n" in agent.output and "[rank 1] rank 1 of 2\n" in agent.output
    assert agent.termination_report.state is AgentState.FINISHED and agent.termination_report.failure is None
    logs = agent.folder / "volume/mnist/logs/start-0001"
    assert (logs / "rank-1.log").read_text().partition("Z ")[2] == "rank 1 of 2\n"
    records = [line.partition("Z ")[2] for line in (logs.parent / "agents/agent-0.log").read_text().splitlines()]
    assert records and records == [line for line in agent.output.splitlines() if line.startswith("[agent] ")]


async def test_failure_sets_exit_code_log_and_termination_message(standalone_agent: MakeAgent) -> None:
    program = "import os, time\nif os.environ['RANK'] == '1': raise ValueError('no such thing')\ntime.sleep(100)"
    agent = standalone_agent(python(program)).start()
    assert await agent.wait_for_exit() == 1
    failure = agent.termination_report.failure
    assert failure and (failure.rank, failure.message) == (1, "ValueError: no such thing")
    assert failure.traceback.startswith("Traceback") and failure.failure_class is FailureClass.CODE
    assert "[rank 1] ValueError: no such thing" in agent.output
    assert "[agent] rank 1 failed: ValueError: no such thing" in agent.output


async def test_failure_step_comes_from_heartbeat(standalone_agent: MakeAgent) -> None:
    program = (
        "import os, signal, time\n"
        "from disttrain_contract import env, messages as m, rank_protocol\n"
        "from disttrain_runtime.rank.heartbeat import Phase, Heartbeat\n"
        "if os.environ['RANK'] == '1': time.sleep(100)\n"
        "message = rank_protocol.encode_rank_message(rank_protocol.RankEvent.PROGRESS, m.Progress(step=4))\n"
        "os.write(int(os.environ[env.REPORT_FD]), message)\n"
        "Heartbeat.from_env(os.environ).enter(Phase.LOADING, 7)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    agent = standalone_agent(python(program)).start()
    assert await agent.wait_for_exit() == 137
    report = agent.termination_report
    assert report.progress and report.progress.step == 4
    assert report.failure and (report.failure.rank, report.failure.step) == (0, 7)


async def test_missing_program(standalone_agent: MakeAgent) -> None:
    agent = standalone_agent(RunConfig(command=("trian",), processes_per_worker=2)).start()
    assert await agent.wait_for_exit() == 64
    failure = agent.termination_report.failure
    assert failure and failure.failure_class is FailureClass.ENTRYPOINT and "cannot start 'trian'" in failure.message


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"workers": 3}, "a job of 3 workers needs an operator"),
        ({"run": RunConfig()}, "neither an entrypoint nor a command"),
        ({"worker_index": "one"}, "invalid literal for int"),
    ],
)
async def test_misconfigured_pod(standalone_agent: MakeAgent, changes: dict[str, object], expected: str) -> None:
    agent = standalone_agent(python("pass")).configure(**changes).start()
    assert await agent.wait_for_exit() == 64
    failure = agent.termination_report.failure
    assert failure and expected in failure.message and expected in agent.output


async def test_missing_dependency(standalone_agent: MakeAgent) -> None:
    agent = standalone_agent(python("pass")).configure(operator_url="wss://operator:8443")
    agent.start(before="import sys; sys.modules['websockets'] = None\n")
    assert await agent.wait_for_exit() == 64
    failure = agent.termination_report.failure
    assert failure and failure.failure_class is FailureClass.ENTRYPOINT
    assert "misconfigured" in failure.message and "websockets" in failure.message


def wrap_in_shell(run: RunConfig) -> RunConfig:
    """Wrap the command in a shell, which dies of SIGTERM without forwarding it."""
    return replace(run, command=("bash", "-c", '"$0" "$@"; true', *run.command))


def wrap_in_timeout_and_shell(run: RunConfig) -> RunConfig:
    """Wrap the command in `timeout`, which creates a new process group, and in a shell."""
    return wrap_in_shell(replace(run, command=("timeout", "1h", *run.command)))


WRAPPERS = [lambda run: run, wrap_in_shell, wrap_in_timeout_and_shell]


@pytest.mark.parametrize("wrapper", WRAPPERS, ids=["direct", "shell", "timeout"])
async def test_sigterm_lets_ranks_save(standalone_agent: MakeAgent, wrapper: Callable[[RunConfig], RunConfig]) -> None:
    program = (
        "import os, pathlib, signal, time\n"
        "mark = pathlib.Path(os.environ['FOLDER'])\n"
        "def stop(*_):\n"
        "    time.sleep(0.3); (mark / ('saved-' + os.environ['RANK'])).touch(); os._exit(0)\n"
        "signal.signal(signal.SIGTERM, stop)\n"
        "(mark / ('up-' + os.environ['RANK'])).touch()\n"
        "while True: signal.pause()\n"
    )
    agent = standalone_agent(wrapper(python(program))).start()
    await until(lambda: (agent.folder / "up-0").exists() and (agent.folder / "up-1").exists())
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert (agent.folder / "saved-0").exists() and (agent.folder / "saved-1").exists()
    assert agent.termination_report.state is AgentState.STOPPED and agent.termination_report.failure is None


async def test_leftover_child_does_not_delay_exit(standalone_agent: MakeAgent) -> None:
    program = "import os, time\nif os.fork() == 0: print('child', flush=True)\ntime.sleep(100)"
    agent = standalone_agent(wrap_in_shell(wrap_in_shell(replace(python(program), grace_seconds=30.0)))).start()
    await until(lambda: agent.output.count("child") == 2)
    start_time = time.monotonic()
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert time.monotonic() - start_time < 15


@pytest.mark.parametrize("wrapper", WRAPPERS, ids=["direct", "shell", "timeout"])
async def test_ranks_ignoring_sigterm_are_killed(
    standalone_agent: MakeAgent, wrapper: Callable[[RunConfig], RunConfig]
) -> None:
    program = (
        "import os, signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); "
        "print('ignoring', os.getpid()); time.sleep(100)"
    )
    agent = standalone_agent(wrapper(replace(python(program), grace_seconds=1.0))).start()
    await until(lambda: agent.output.count("ignoring") == 2)
    ranks = [int(line.split()[-1]) for line in agent.output.splitlines() if "ignoring" in line]
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert not any(map(is_alive, ranks))


async def test_early_sigterm_is_handled(standalone_agent: MakeAgent) -> None:
    agent = standalone_agent(python("import time; time.sleep(100)")).start(early="[15]")
    assert await agent.wait_for_exit() == 143
    assert agent.termination_report.state is AgentState.STOPPED


async def test_ranks_die_with_agent(standalone_agent: MakeAgent) -> None:
    agent = standalone_agent(python("import time; time.sleep(100)")).start()
    await until(lambda: len(agent.ranks) == 2)
    ranks = agent.ranks
    agent.signal(signal.SIGKILL)
    await agent.wait_for_exit()
    await until(lambda: not any(map(is_alive, ranks)), "the kernel to end the ranks")


async def test_orphans_are_reaped_and_killed(standalone_agent: MakeAgent) -> None:
    program = (
        "import os, time\n"
        "if os.environ['RANK'] == '1': time.sleep(100)\n"
        "if os.fork() == 0:\n"
        "    if os.fork() == 0: time.sleep(0.1); os._exit(0)\n"  # This orphan stays a zombie unless the agent reaps it.
        "    os.setsid()\n"
        "    if os.fork() == 0: print('orphan', os.getpid(), flush=True); time.sleep(100)\n"
        "    os._exit(0)\n"
        "time.sleep(100)\n"
    )
    agent = standalone_agent(python(program)).start()
    await until(lambda: "orphan" in agent.output and len(children(agent.pid)) == 3, "two ranks and one adopted orphan")
    orphan = int(agent.output.split("orphan ")[1].split()[0])
    assert orphan in children(agent.pid)
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    await until(lambda: not is_alive(orphan), "the orphan to be ended")


async def test_exits_when_stdout_is_not_read(standalone_agent: MakeAgent) -> None:
    reading, writing = os.pipe()
    try:
        agent = standalone_agent(python("print('x' * 1000 * 1000)\nimport time\ntime.sleep(100)")).start(stdout=writing)
        await until(lambda: len(agent.ranks) == 2)
        agent.signal(signal.SIGTERM)
        assert await agent.wait_for_exit() == 143
    finally:
        os.close(reading)
        os.close(writing)


async def test_slow_reader_applies_backpressure(standalone_agent: MakeAgent) -> None:
    program = (
        "import os, pathlib, time\n"
        "for i in range(60000): print(i, 'x' * 1000)\n"
        "pathlib.Path(os.environ['FOLDER'], 'done').touch(); time.sleep(100)\n"
    )
    reading, writing = os.pipe()
    agent = standalone_agent(replace(python(program), processes_per_worker=1)).start(stdout=writing)
    os.close(writing)
    await until(lambda: (agent.folder / "volume/mnist/logs/start-0001/rank-0.log").exists())
    await asyncio.sleep(1)  # Long enough to print everything if the output were read.
    assert not (agent.folder / "done").exists()
    with os.fdopen(reading, "rb") as late:
        lines = await asyncio.to_thread(lambda: [late.readline() for _ in range(60001)])
        status = Path(f"/proc/{agent.pid}/status").read_text()
        agent.signal(signal.SIGTERM)
        await asyncio.to_thread(late.read)
    assert await agent.wait_for_exit() == 143
    assert sum(line.startswith(b"[rank 0] ") for line in lines) == 60000
    assert int(status.split("VmHWM:")[1].split()[0]) < 60 * 1024, "memory use is bounded by the backlog"


@contextmanager
def small_disk(path: Path) -> Iterator[Path]:
    """Mount a volume of 64 KiB."""
    path.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(path)], check=False).returncode
    if mounted != 0:
        pytest.skip("cannot mount a tmpfs: not root here")
    try:
        yield path
    finally:
        subprocess.run(["umount", str(path)], check=True)


async def test_full_volume_only_loses_log_lines(standalone_agent: MakeAgent, tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk") as disk:
        agent = (
            standalone_agent(python("for i in range(5000): print(i, 'x' * 40)"))
            .configure(checkpoint_mount=str(disk))
            .start()
        )
        assert await agent.wait_for_exit() == 0
        assert agent.output.count("[rank 0] ") == 5000
        assert "the log copy on the volume is dropping lines: No space left on device" in agent.output


async def test_runs_as_pid_1(standalone_agent: MakeAgent, tmp_path: Path) -> None:
    if shutil.which("unshare") is None or subprocess.run(["unshare", "-pf", "true"], check=False).returncode != 0:
        pytest.skip("cannot make a pid namespace: not root here")
    program = (
        "import os, time\n"
        "if os.fork() == 0:\n"
        "    if os.fork() == 0: time.sleep(0.1)\n"
        "    os._exit(0)\n"
        "os.wait(); print('pid of my agent', os.getppid(), flush=True); time.sleep(100)\n"
    )
    wrap = ("unshare", "--pid", "--fork", "--mount-proc")
    agent = standalone_agent(replace(python(program), processes_per_worker=1)).start(wrap=wrap)
    await until(lambda: "pid of my agent 1\n" in agent.output, agent.output)
    (pid_1,) = children(agent.pid)
    await until(lambda: len(children(pid_1)) == 1, "the orphan to be reaped")
    os.kill(pid_1, signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert agent.termination_report.state is AgentState.STOPPED


async def test_oom_kill_is_reported(standalone_agent: MakeAgent) -> None:
    allocate = "import os, time\nif os.environ['RANK'] == '1': x = b'x' * (1 << 30)\ntime.sleep(100)"
    with memory_cgroup(200 * 2**20) as group:
        wrap = ("sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$@"', "sh")
        agent = standalone_agent(python(allocate)).start(wrap=wrap)
        assert await agent.wait_for_exit() == 137
        await until(lambda: not (group / "cgroup.procs").read_text())
    failure = agent.termination_report.failure
    assert failure and failure.failure_class is FailureClass.OOM and failure.rank == 1
    assert "limit of 200 MiB" in failure.message


async def test_module_entry_point(standalone_agent: MakeAgent, tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "disttrain_runtime.agent"],
        env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT / "trainer_image")},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 64
    assert "not started by the operator: DISTTRAIN_JOB, " in result.stdout

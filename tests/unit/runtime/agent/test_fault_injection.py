"""Tests that injected faults hit the intended rank and leave nothing behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from disttrain_contract.drill import (
    CONTINUE_RANK,
    MODULE,
    PARTITION_SIGNAL,
    DrillExitCode,
    Fault,
)
from disttrain_contract.env import HEARTBEAT_FILE
from disttrain_contract.stall import Phase
from disttrain_runtime.agent import fault_injection
from disttrain_runtime.agent.fault_injection import RunningRank, find_ranks, identify_rank, main
from disttrain_runtime.rank.heartbeat import HeartbeatPage

ROOT = Path(__file__).resolve().parents[4]
NAMED = "from disttrain_runtime.system.process import set_process_name; set_process_name({!r}); "
SLEEP = "import time; print('here', flush=True); time.sleep(60)"
TRAIN = """
import os, time
from disttrain_contract.stall import Phase
from disttrain_runtime.rank.heartbeat import Heartbeat
heartbeat = Heartbeat.from_env(os.environ)
print("here", flush=True)
for step in range({steps}):
    heartbeat.enter(Phase.LOADING, step)
    time.sleep(0.05)
"""
"""A rank that completes a step every 50 ms and records it in its heartbeat."""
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

    def wait_for_exit(self, pid: int) -> int:
        return next(p for p in self.processes if p.pid == pid).wait(10)

    def is_alive(self, pid: int) -> bool:
        return next(p for p in self.processes if p.pid == pid).poll() is None


@pytest.fixture
def pod() -> Iterator[Pod]:
    result = Pod()
    yield result
    for process in result.processes:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)  # Include its children.
        process.kill()
        process.communicate()


def state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def eventually(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + 10
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.005)


@pytest.mark.parametrize(
    ("name", "environment", "rank"),
    [
        ("rank-3", {}, 3),
        ("rank-3", {"RANK": "1"}, 3),  # It was reconfigured after it was executed.
        ("python", {"RANK": "1"}, 1),
        ("torchrun", {"RANK": "4"}, 4),
        ("bash", {"RANK": "1", "NODE_RANK": "1"}, None),
        ("spare", {"RANK": "1"}, None),
        ("fork-server", {}, None),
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
    pod.start(name="spare")
    pod.start(name="fork-server")
    pod.start(name="rank-5", new_session=False)  # An orphaned DataLoader worker.
    pod.start(f"import os\nif os.fork():\n {SLEEP}\nelse:\n import time; time.sleep(60)", RANK="6")
    result = sorted(find_ranks(AGENT_PID), key=lambda r: r.rank)
    assert [(r.rank, r.pid) for r in result[:2]] == [(3, named), (4, executed)]
    assert [r.rank for r in result] == [3, 4, 6], "the child of rank 6 is no second rank 6"
    assert not list(find_ranks(named))


def test_kills_only_requested_rank(pod: Pod, capfd: pytest.CaptureFixture[str]) -> None:
    others = [pod.start(name=name) for name in ("rank-2", "spare", "fork-server")]
    victim = pod.start(name="rank-3")
    assert main([Fault.KILL_RANK, "--rank", "3"], {}, AGENT_PID) == DrillExitCode.DONE
    assert capfd.readouterr().out == "rank 3\n"
    assert pod.wait_for_exit(victim) == -signal.SIGKILL
    assert all(pod.is_alive(pid) for pid in others)


def test_default_is_first_rank(pod: Pod, capfd: pytest.CaptureFixture[str]) -> None:
    pod.start(name="rank-3")
    first = pod.start(RANK="2")
    assert main([Fault.KILL_RANK], {}, AGENT_PID) == DrillExitCode.DONE
    assert pod.wait_for_exit(first) == -signal.SIGKILL and capfd.readouterr().out == "rank 2\n"


def test_missing_rank_lists_local_ranks(pod: Pod, capfd: pytest.CaptureFixture[str]) -> None:
    pod.start(name="rank-0")
    pod.start(name="rank-1")
    assert main([Fault.KILL_RANK, "--rank", "7"], {}, AGENT_PID) == DrillExitCode.NOT_HERE
    captured = capfd.readouterr()
    assert (captured.out, captured.err) == ("", "rank 7 does not run here; ranks here: 0, 1\n")


def test_pod_without_ranks(pod: Pod, capfd: pytest.CaptureFixture[str]) -> None:
    spare = pod.start(name="spare")
    assert main([Fault.KILL_RANK], {}, AGENT_PID) == DrillExitCode.NOT_HERE
    assert capfd.readouterr().err == "no rank runs here\n" and pod.is_alive(spare)


def test_stop_and_continue(pod: Pod) -> None:
    pid = pod.start(name="rank-0")
    assert main([Fault.STOP_RANK, "--rank", "0"], {}, AGENT_PID) == DrillExitCode.DONE
    eventually(lambda: state(pid) == "T")
    assert main([CONTINUE_RANK, "--rank", "0"], {}, AGENT_PID) == DrillExitCode.DONE
    eventually(lambda: state(pid) == "S")


@pytest.fixture
def heartbeat_page() -> Iterator[HeartbeatPage]:
    result = HeartbeatPage()
    yield result
    result.close()


def test_kill_at_exact_step(pod: Pod, heartbeat_page: HeartbeatPage, capfd: pytest.CaptureFixture[str]) -> None:
    victim = pod.start(TRAIN.format(steps=200), name="rank-3", **{HEARTBEAT_FILE: heartbeat_page.path})
    assert main([Fault.KILL_RANK, "--at-step", "9"], {}, AGENT_PID) == DrillExitCode.DONE
    assert pod.wait_for_exit(victim) == -signal.SIGKILL
    last = heartbeat_page.read()
    assert last is not None and last.step == 9 and capfd.readouterr().out == "rank 3 after step 9\n"


def test_rank_exits_before_step(pod: Pod, heartbeat_page: HeartbeatPage, capfd: pytest.CaptureFixture[str]) -> None:
    pod.start(TRAIN.format(steps=5), name="rank-3", **{HEARTBEAT_FILE: heartbeat_page.path})
    assert main([Fault.KILL_RANK, "--at-step", "9"], {}, AGENT_PID) == DrillExitCode.NOT_HERE
    assert capfd.readouterr().err == "rank 3 ended after step 4\n"


def test_step_wait_times_out(
    pod: Pod, heartbeat_page: HeartbeatPage, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fault_injection, "AT_STEP_SECONDS", 0.2)
    target = pod.start(TRAIN.format(steps=200), name="rank-3", **{HEARTBEAT_FILE: heartbeat_page.path})
    assert main([Fault.KILL_RANK, "--at-step", "100"], {}, AGENT_PID) == DrillExitCode.IMPOSSIBLE
    assert "has not finished step 100" in capfd.readouterr().err and pod.is_alive(target)


def test_fault_is_cancelled_when_group_ends(
    pod: Pod, heartbeat_page: HeartbeatPage, capfd: pytest.CaptureFixture[str]
) -> None:
    program = TRAIN.format(steps=5) + "heartbeat.enter(Phase.RECONFIGURING)\ntime.sleep(100)\n"
    target = pod.start(program, name="rank-3", **{HEARTBEAT_FILE: heartbeat_page.path})
    assert main([Fault.KILL_RANK, "--at-step", "9"], {}, AGENT_PID) == DrillExitCode.IMPOSSIBLE
    assert capfd.readouterr().err == "the group of rank 3 ended after step 4, before step 9\n" and pod.is_alive(target)


@pytest.mark.parametrize("fault", [Fault.KILL_RANK, Fault.STOP_RANK])
def test_buddy_copy_does_not_cancel_drill(
    pod: Pod, heartbeat_page: HeartbeatPage, capfd: pytest.CaptureFixture[str], fault: Fault
) -> None:
    program = TRAIN.format(steps=2000).replace("Phase.LOADING", "Phase.STATE_TRANSFER")
    target = pod.start(program, name="rank-3", **{HEARTBEAT_FILE: heartbeat_page.path})
    assert main([fault, "--at-step", "9"], {}, AGENT_PID) == DrillExitCode.DONE
    assert int(capfd.readouterr().out.removeprefix("rank 3 after step ")) >= 9
    eventually(lambda: state(target) == ("Z" if fault is Fault.KILL_RANK else "T"))


def test_rendezvous_ends_only_a_group_that_trained() -> None:
    assert not fault_injection.has_left_group(Phase.RENDEZVOUS, highest_step=0)
    assert fault_injection.has_left_group(Phase.RENDEZVOUS, highest_step=1)


def test_partition_freezes_and_resumes(pod: Pod) -> None:
    training = [pod.start(name=f"rank-{n}") for n in (0, 1)]
    signals = list[int]()
    before = signal.signal(PARTITION_SIGNAL, lambda number, _: signals.append(number))
    try:
        fault_injection.simulate_partition(
            AGENT_PID, 0.2, lambda _: eventually(lambda: {state(pid) for pid in training} == {"T"})
        )
    finally:
        signal.signal(PARTITION_SIGNAL, before)
    assert signals == [PARTITION_SIGNAL]
    eventually(lambda: {state(pid) for pid in training} == {"S"})


def test_reused_pid_is_not_signalled(pod: Pod, monkeypatch: pytest.MonkeyPatch) -> None:
    """The PID may have been reused by an unrelated process."""
    unrelated = pod.start()
    scans = iter([[RunningRank(0, unrelated)], []])
    monkeypatch.setattr(fault_injection, "find_ranks", lambda _: next(scans))
    assert main([Fault.KILL_RANK], {}, AGENT_PID) == DrillExitCode.NOT_HERE
    assert pod.is_alive(unrelated)


class SmallVolume:
    """A separate file system of 1 MiB."""

    def __init__(self, mount: Path) -> None:
        self.mount, self.job = mount, mount / "mnist"
        self.mount.mkdir()
        result = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(mount)], capture_output=True, text=True, check=False
        )
        if result.returncode:
            pytest.skip(f"mounting requires root: {result.stderr.strip()}")
        self.job.mkdir()

    @property
    def environment(self) -> dict[str, str]:
        return {"DISTTRAIN_CHECKPOINT_MOUNT": str(self.mount), "DISTTRAIN_JOB": "mnist"}

    @property
    def free(self) -> int:
        result = os.statvfs(self.mount)
        return result.f_bavail * result.f_frsize

    def start(self, seconds: float) -> subprocess.Popen[str]:
        """Run the module as a program, and return once it reports that the volume is full."""
        process = subprocess.Popen(
            [sys.executable, "-m", MODULE, Fault.FILL_DISK, "--claim-bytes", str(1 << 20), "--seconds", str(seconds)],
            env=self.environment | {"PYTHONPATH": str(ROOT / "trainer_image")}, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        assert process.stdout is not None and process.stdout.readline().startswith(f"{self.job}, ")
        return process


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[SmallVolume]:
    small = SmallVolume(tmp_path / "volume")
    yield small
    subprocess.run(["umount", "--lazy", str(small.mount)], check=True)


def test_fill_disk_fills_and_frees(volume: SmallVolume) -> None:
    before = volume.free
    filling = volume.start(seconds=3)
    assert volume.free == 0
    with pytest.raises(OSError, match="No space left"):
        (volume.job / "checkpoint").write_bytes(b"x" * 4096)
    assert filling.wait(10) == DrillExitCode.DONE
    (volume.job / "checkpoint").unlink()
    assert volume.free == before and not list(volume.job.iterdir())


def test_fill_disk_takes_freed_space(volume: SmallVolume) -> None:
    (volume.job / "old").write_bytes(bytes(64 * 1024))
    filling = volume.start(seconds=30)
    (volume.job / "old").unlink()
    eventually(lambda: volume.free == 0)
    filling.kill()
    filling.wait()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_fill_disk_frees_space_on_signal(volume: SmallVolume, number: signal.Signals) -> None:
    before = volume.free
    filling = volume.start(seconds=60)
    filling.send_signal(number)
    filling.wait(10)
    assert volume.free == before and not list(volume.job.iterdir())


def test_fill_disk_ends_without_reader(volume: SmallVolume) -> None:
    before = volume.free
    filling = volume.start(seconds=0.3)
    assert filling.stdout is not None
    filling.stdout.close()
    assert filling.wait(10) == DrillExitCode.DONE and volume.free == before


def test_shared_file_system_is_refused(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "mnist").mkdir()
    environment = {"DISTTRAIN_CHECKPOINT_MOUNT": str(tmp_path), "DISTTRAIN_JOB": "mnist"}
    assert main([Fault.FILL_DISK, "--claim-bytes", "1048576"], environment) == DrillExitCode.IMPOSSIBLE
    assert "it is shared with other volumes" in capfd.readouterr().err


def test_fill_disk_requires_volume(capfd: pytest.CaptureFixture[str]) -> None:
    assert main([Fault.FILL_DISK, "--claim-bytes", "1048576"], {}) == DrillExitCode.IMPOSSIBLE
    assert capfd.readouterr().err == "the job has no checkpoint volume\n"

"""Faults made on purpose hit the rank that is meant, and leave nothing behind."""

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
    DrillReport,
    DrillRequest,
    Fault,
)
from disttrain_contract.env import HEARTBEAT_FILE
from disttrain_contract.stall import Phase
from disttrain_runtime.agent import fault_injection as drill
from disttrain_runtime.agent.fault_injection import Rank, main, rank_of, ranks
from disttrain_runtime.agent.watchdog.heartbeat_page import Board

ROOT = Path(__file__).resolve().parents[4]
NAMED = "from disttrain_runtime.system.process import name_self; name_self({!r}); "
SLEEP = "import time; print('here', flush=True); time.sleep(60)"
TRAIN = """
import os, time
from disttrain_contract.stall import Phase
from disttrain_runtime.recovery.heartbeat import Pulse
pulse = Pulse.from_env(os.environ)
print("here", flush=True)
for step in range({steps}):
    pulse.enter(Phase.LOADING, step)
    time.sleep(0.05)
"""
"""A rank that finishes a step in 50 ms, and notes each."""
ME = os.getpid()


class Pod:
    """Processes as an agent has them; this process stands for the agent."""

    def __init__(self) -> None:
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, code: str = SLEEP, *, name: str = "", leads: bool = True, **environment: str) -> int:
        code = NAMED.format(name) + code if name else code
        process = subprocess.Popen(
            [sys.executable, "-c", code],
            env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT / "trainer_image")} | environment,
            stdout=subprocess.PIPE, start_new_session=leads,
        )  # fmt: skip
        self.processes.append(process)
        assert process.stdout is not None and process.stdout.readline() == b"here\n"
        return process.pid

    def end_of(self, pid: int) -> int:
        return next(p for p in self.processes if p.pid == pid).wait(10)

    def is_alive(self, pid: int) -> bool:
        return next(p for p in self.processes if p.pid == pid).poll() is None


@pytest.fixture
def pod() -> Iterator[Pod]:
    made = Pod()
    yield made
    for process in made.processes:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)  # with its children
        process.kill()
        process.communicate()


def state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def eventually(true: Callable[[], bool]) -> None:
    end = time.monotonic() + 10
    while not true():
        assert time.monotonic() < end
        time.sleep(0.005)


@pytest.mark.parametrize(
    ("name", "environment", "rank"),
    [
        ("rank-3", {}, 3),
        ("rank-3", {"RANK": "1"}, 3),  # given another place since it was executed
        ("python", {"RANK": "1"}, 1),
        ("torchrun", {"RANK": "4"}, 4),
        ("spare", {"RANK": "1"}, None),
        ("fork-server", {}, None),
        ("python", {}, None),
        ("python", {"RANK": "many"}, None),
        ("rank-3x", {}, None),
    ],
)
def test_a_rank_is_known_by_its_name_or_else_by_its_environment(
    name: str, environment: dict[str, str], rank: int | None
) -> None:
    assert rank_of(name, environment) == rank


def test_of_all_processes_in_a_pod_only_those_that_train_are_ranks(pod: Pod) -> None:
    ours = pod.start(name="rank-3")
    executed = pod.start(RANK="4")
    pod.start(name="spare")
    pod.start(name="fork-server")
    pod.start(name="rank-5", leads=False)  # a stray data loader of a rank that is gone
    pod.start(f"import os\nif os.fork():\n {SLEEP}\nelse:\n import time; time.sleep(60)", RANK="6")
    found = sorted(ranks(ME), key=lambda r: r.rank)
    assert [(r.rank, r.pid) for r in found[:2]] == [(3, ours), (4, executed)]
    assert [r.rank for r in found] == [3, 4, 6], "the child of rank 6 is no second rank 6"
    assert not list(ranks(ours))


def test_the_rank_that_is_asked_for_is_killed_and_no_other(pod: Pod, capfd: pytest.CaptureFixture[str]) -> None:
    others = [pod.start(name=name) for name in ("rank-2", "spare", "fork-server")]
    victim = pod.start(name="rank-3")
    assert main([Fault.KILL_RANK, "--rank", "3"], {}, ME) == DrillExitCode.DONE
    assert capfd.readouterr().out == "rank 3\n"
    assert pod.end_of(victim) == -signal.SIGKILL
    assert all(pod.is_alive(pid) for pid in others)


def test_without_a_number_it_is_the_first_rank_of_the_pod(pod: Pod, capfd: pytest.CaptureFixture[str]) -> None:
    pod.start(name="rank-3")
    first = pod.start(RANK="2")
    assert main([Fault.KILL_RANK], {}, ME) == DrillExitCode.DONE
    assert pod.end_of(first) == -signal.SIGKILL and capfd.readouterr().out == "rank 2\n"


def test_a_rank_elsewhere_is_said_with_those_that_are_here(pod: Pod, capfd: pytest.CaptureFixture[str]) -> None:
    pod.start(name="rank-0")
    pod.start(name="rank-1")
    assert main([Fault.KILL_RANK, "--rank", "7"], {}, ME) == DrillExitCode.NOT_HERE
    said = capfd.readouterr()
    assert (said.out, said.err) == ("", "rank 7 does not run here; ranks here: 0, 1\n")


def test_a_pod_in_which_nothing_trains_is_left_alone(pod: Pod, capfd: pytest.CaptureFixture[str]) -> None:
    spare = pod.start(name="spare")
    assert main([Fault.KILL_RANK], {}, ME) == DrillExitCode.NOT_HERE
    assert capfd.readouterr().err == "no rank runs here\n" and pod.is_alive(spare)


def test_a_stopped_rank_can_be_continued(pod: Pod) -> None:
    pid = pod.start(name="rank-0")
    assert main([Fault.STOP_RANK, "--rank", "0"], {}, ME) == DrillExitCode.DONE
    eventually(lambda: state(pid) == "T")
    assert main([CONTINUE_RANK, "--rank", "0"], {}, ME) == DrillExitCode.DONE
    eventually(lambda: state(pid) == "S")


@pytest.fixture
def board() -> Iterator[Board]:
    """A rank's page, in the agent's memory."""
    made = Board()
    yield made
    made.close()


def test_a_rank_is_killed_when_it_has_finished_the_step_and_not_one_later(
    pod: Pod, board: Board, capfd: pytest.CaptureFixture[str]
) -> None:
    victim = pod.start(TRAIN.format(steps=200), name="rank-3", **{HEARTBEAT_FILE: board.path})
    assert main([Fault.KILL_RANK, "--at-step", "9"], {}, ME) == DrillExitCode.DONE
    assert pod.end_of(victim) == -signal.SIGKILL
    last = board.beat()
    assert last is not None and last.step == 9 and capfd.readouterr().out == "rank 3 after step 9\n"


def test_a_rank_that_ends_before_the_step_is_not_waited_for(
    pod: Pod, board: Board, capfd: pytest.CaptureFixture[str]
) -> None:
    pod.start(TRAIN.format(steps=5), name="rank-3", **{HEARTBEAT_FILE: board.path})
    assert main([Fault.KILL_RANK, "--at-step", "9"], {}, ME) == DrillExitCode.NOT_HERE
    assert capfd.readouterr().err == "rank 3 ended after step 4\n"


def test_a_step_that_does_not_come_is_not_waited_for_for_ever(
    pod: Pod, board: Board, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drill, "AT_STEP_SECONDS", 0.2)
    patient = pod.start(TRAIN.format(steps=200), name="rank-3", **{HEARTBEAT_FILE: board.path})
    assert main([Fault.KILL_RANK, "--at-step", "100"], {}, ME) == DrillExitCode.IMPOSSIBLE
    assert "has not finished step 100" in capfd.readouterr().err and pod.is_alive(patient)


def test_a_fault_that_was_meant_for_one_group_does_not_hit_the_next(
    pod: Pod, board: Board, capfd: pytest.CaptureFixture[str]
) -> None:
    regroups = TRAIN.format(steps=5) + "pulse.enter(Phase.RECONFIGURING)\ntime.sleep(100)\n"
    spared = pod.start(regroups, name="rank-3", **{HEARTBEAT_FILE: board.path})
    assert main([Fault.KILL_RANK, "--at-step", "9"], {}, ME) == DrillExitCode.IMPOSSIBLE
    assert capfd.readouterr().err == "the group of rank 3 ended after step 4, before step 9\n" and pod.is_alive(spared)


@pytest.mark.parametrize("fault", [Fault.KILL_RANK, Fault.STOP_RANK])
def test_buddy_copy_does_not_cancel_drill(
    pod: Pod, board: Board, capfd: pytest.CaptureFixture[str], fault: Fault
) -> None:
    program = TRAIN.format(steps=2000).replace("Phase.LOADING", "Phase.STATE_TRANSFER")
    target = pod.start(program, name="rank-3", **{HEARTBEAT_FILE: board.path})
    assert main([fault, "--at-step", "9"], {}, ME) == DrillExitCode.DONE
    assert int(capfd.readouterr().out.removeprefix("rank 3 after step ")) >= 9
    eventually(lambda: state(target) == ("Z" if fault is Fault.KILL_RANK else "T"))


def test_rendezvous_ends_only_a_group_that_trained() -> None:
    assert not drill.has_left_group(Phase.RENDEZVOUS, highest_step=0)
    assert drill.has_left_group(Phase.RENDEZVOUS, highest_step=1)


def test_cancelled_drill_sends_no_signal(pod: Pod, board: Board) -> None:
    target = pod.start(TRAIN.format(steps=2000), name="rank-3", **{HEARTBEAT_FILE: board.path})
    reports: list[DrillReport] = []
    drill.carry_out(DrillRequest(Fault.KILL_RANK, 3), print, reports.append, is_cancelled=lambda: True)
    assert reports == [] and pod.is_alive(target)


def test_drill_reports_missing_rank(pod: Pod) -> None:
    pod.start(name="rank-0")
    request, reports = DrillRequest(Fault.KILL_RANK, 3), list[DrillReport]()
    drill.carry_out(request, print, reports.append, is_cancelled=lambda: False)
    assert reports == [DrillReport(request=request, error="rank 3 does not run here; ranks here: 0")]


def test_a_pod_that_is_cut_off_stands_still_tells_its_agent_and_goes_on_afterwards(pod: Pod) -> None:
    training = [pod.start(name=f"rank-{n}") for n in (0, 1)]
    heard = list[int]()
    before = signal.signal(PARTITION_SIGNAL, lambda number, _: heard.append(number))
    try:
        drill.cut_off(ME, 0.2, lambda _: eventually(lambda: {state(pid) for pid in training} == {"T"}))
    finally:
        signal.signal(PARTITION_SIGNAL, before)
    assert heard == [PARTITION_SIGNAL]
    eventually(lambda: {state(pid) for pid in training} == {"S"})


def test_a_rank_that_ends_while_it_is_looked_at_is_not_hit(pod: Pod, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its number may be another process's by then: this one, here."""
    stranger = pod.start()
    looks = iter([[Rank(0, stranger)], []])
    monkeypatch.setattr(drill, "ranks", lambda _: next(looks))
    assert main([Fault.KILL_RANK], {}, ME) == DrillExitCode.NOT_HERE
    assert pod.is_alive(stranger)


class SmallVolume:
    """A file system of its own, 1 MiB."""

    def __init__(self, mount: Path) -> None:
        self.mount, self.job = mount, mount / "mnist"
        self.mount.mkdir()
        made = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(mount)], capture_output=True, text=True, check=False
        )
        if made.returncode:
            pytest.skip(f"mounting needs more rights: {made.stderr.strip()}")
        self.job.mkdir()

    @property
    def environment(self) -> dict[str, str]:
        return {"DISTTRAIN_CHECKPOINT_MOUNT": str(self.mount), "DISTTRAIN_JOB": "mnist"}

    @property
    def free(self) -> int:
        found = os.statvfs(self.mount)
        return found.f_bavail * found.f_frsize

    def start(self, seconds: float) -> subprocess.Popen[str]:
        """The module as a program, as soon as it says that the volume is full."""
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


def test_a_full_volume_has_no_room_for_one_block_and_is_as_before_afterwards(volume: SmallVolume) -> None:
    before = volume.free
    filling = volume.start(seconds=3)
    assert volume.free == 0
    with pytest.raises(OSError, match="No space left"):
        (volume.job / "checkpoint").write_bytes(b"x" * 4096)
    assert filling.wait(10) == DrillExitCode.DONE
    (volume.job / "checkpoint").unlink()
    assert volume.free == before and not list(volume.job.iterdir())


def test_room_that_is_made_meanwhile_is_taken_too(volume: SmallVolume) -> None:
    (volume.job / "old").write_bytes(bytes(64 * 1024))
    filling = volume.start(seconds=30)
    (volume.job / "old").unlink()
    eventually(lambda: volume.free == 0)
    filling.kill()
    filling.wait()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_however_it_ends_the_room_is_given_back(volume: SmallVolume, number: signal.Signals) -> None:
    before = volume.free
    filling = volume.start(seconds=60)
    filling.send_signal(number)
    filling.wait(10)
    assert volume.free == before and not list(volume.job.iterdir())


def test_when_nobody_listens_any_more_it_still_ends_in_time(volume: SmallVolume) -> None:
    before = volume.free
    filling = volume.start(seconds=0.3)
    assert filling.stdout is not None
    filling.stdout.close()
    assert filling.wait(10) == DrillExitCode.DONE and volume.free == before


def test_a_file_system_that_is_shared_with_others_is_never_filled(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "mnist").mkdir()
    environment = {"DISTTRAIN_CHECKPOINT_MOUNT": str(tmp_path), "DISTTRAIN_JOB": "mnist"}
    assert main([Fault.FILL_DISK, "--claim-bytes", "1048576"], environment) == DrillExitCode.IMPOSSIBLE
    assert "it is shared with others, whose disk would be filled, too" in capfd.readouterr().err


def test_without_a_volume_there_is_nothing_to_fill(capfd: pytest.CaptureFixture[str]) -> None:
    assert main([Fault.FILL_DISK, "--claim-bytes", "1048576"], {}) == DrillExitCode.IMPOSSIBLE
    assert capfd.readouterr().err == "the job has no checkpoint volume\n"

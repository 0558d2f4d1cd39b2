"""Who writes the lines, when another rank takes over."""

from __future__ import annotations

import errno
import threading
import time
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import EvaluationConfig
from disttrain_contract.paths import METRICS
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.errors import FencedError
from disttrain_runtime.metrics import history
from disttrain_runtime.metrics.history import decode
from disttrain_runtime.metrics.recorder import MetricsRecorder
from disttrain_runtime.system import background_writer

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def a_disk_has_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_writer, "WAIT_TIMEOUT_SECONDS", 60.0)


def leading(job_dir: Path, fence: Fence) -> MetricsRecorder:
    """Of a rank that has just claimed the volume."""
    fence.claim()
    found = MetricsRecorder(EvaluationConfig())
    found.resume_as_writer(job_dir, fence, 0)
    return found


def test_a_rank_that_led_writes_nothing_of_what_still_waits_once_another_one_leads(tmp_path: Path) -> None:
    old, new = Fence(tmp_path, FenceHolder("uid", 1)), Fence(tmp_path, FenceHolder("uid", 2))
    old.claim()
    led, leads, gate = MetricsRecorder(EvaluationConfig()), MetricsRecorder(EvaluationConfig()), threading.Event()
    led.resume_as_writer(tmp_path, old, 0)
    led._writer.submit(gate.wait)  # a disk that takes its time
    led.add_training(1, 0, 0.5, {})
    led.resume_as_follower(1)
    new.claim()
    leads.resume_as_writer(tmp_path, new, 1)
    gate.set()
    assert led.flush(), "it is no failure of this rank's"
    assert not (tmp_path / METRICS).exists()
    again = Fence(tmp_path, FenceHolder("uid", 3))
    again.claim()
    led.resume_as_writer(tmp_path, again, 1)
    assert [line.step for line in decode((tmp_path / METRICS).read_bytes())] == [1], "it leads again, and remembers"


def test_a_rank_that_leads_hears_that_its_write_was_refused(tmp_path: Path) -> None:
    old, new = Fence(tmp_path, FenceHolder("uid", 1)), Fence(tmp_path, FenceHolder("uid", 2))
    led = leading(tmp_path, old)
    new.claim()
    led.add_training(1, 0, 0.5, {})
    with pytest.raises(FencedError):
        led.flush()


def until_refused(records: MetricsRecorder) -> None:
    """The thread has tried."""
    end = time.monotonic() + 60
    while records._writer._error is None:
        assert time.monotonic() < end
        time.sleep(0.005)


def test_a_refusal_that_was_heard_before_it_followed_is_not_held_against_it_when_it_leads_again(tmp_path: Path) -> None:
    old, new, again = (Fence(tmp_path, FenceHolder("uid", n)) for n in (1, 2, 3))
    led = leading(tmp_path, old)
    new.claim()
    led.add_training(1, 0, 0.5, {})
    until_refused(led)
    led.resume_as_follower(1)
    again.claim()
    led.resume_as_writer(tmp_path, again, 1)


def test_a_leader_that_begins_again_from_the_volume_is_not_refused_by_its_own_new_claim(tmp_path: Path) -> None:
    """A line that waited was written under the claim before."""
    before, again = Fence(tmp_path, FenceHolder("uid", 1)), Fence(tmp_path, FenceHolder("uid", 2))
    leads = leading(tmp_path, before)
    again.claim()
    leads.add_training(1, 0, 0.5, {})
    until_refused(leads)
    leads.resume_as_writer(tmp_path, again, 1)
    assert leads.flush()
    assert [line.step for line in decode((tmp_path / METRICS).read_bytes())] == [1]


def test_a_leader_that_goes_on_writes_what_the_disk_has_lost(tmp_path: Path) -> None:
    """Half a line and what was glued to it, by a disk that was full for a while."""
    fence = Fence(tmp_path, FenceHolder("uid", 1))
    leads = leading(tmp_path, fence)
    for step in (1, 2, 3):
        leads.add_training(step, 0, 1 / step, {})
    assert leads.flush()
    file = tmp_path / METRICS
    first, second, third = file.read_bytes().splitlines(keepends=True)
    file.write_bytes(first + second[:9] + third)
    leads.resume_as_writer(tmp_path, fence, 3)
    assert leads.flush()
    assert [line.step for line in decode(file.read_bytes())] == [1, 2, 3]


@pytest.mark.timeout(30)
def test_a_leader_does_not_wait_for_a_claim_that_hangs_and_has_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background_writer, "WAIT_TIMEOUT_SECONDS", 0.1)
    fence = Fence(tmp_path, FenceHolder("uid", 1))
    fence.claim()
    leads = MetricsRecorder(EvaluationConfig())
    with fence.locked():
        leads.resume_as_writer(tmp_path, fence.with_holder(FenceHolder("uid", 2)), 0)
    monkeypatch.setattr(background_writer, "WAIT_TIMEOUT_SECONDS", 60.0)
    leads.resume_as_writer(tmp_path, fence, 0)
    leads.add_training(1, 0, 0.5, {})
    assert leads.flush() and (tmp_path / METRICS).exists(), "it answers again"


def test_which_evaluation_was_the_best_is_unknown_until_the_file_has_been_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may fail once, and not the next time."""
    fence = Fence(tmp_path, FenceHolder("uid", 1))
    fence.claim()
    before = MetricsRecorder(EvaluationConfig(metric="accuracy", mode="max"))
    before.resume_as_writer(tmp_path, fence, 0)
    before.add_evaluation(400, {"accuracy": 0.9}, lambda step: True)
    assert before.flush() and before.best_steps == (400,)

    def stale(*_: object) -> bytes:
        raise OSError(errno.ESTALE, "Stale file handle")

    new = MetricsRecorder(EvaluationConfig(metric="accuracy", mode="max"))
    with monkeypatch.context() as ill:
        ill.setattr(Path, "read_bytes", stale)
        new.resume_as_writer(tmp_path, fence, 2000)
        assert new.best_steps is None
    assert new.flush() and new.best_steps == (400,)


def test_a_board_that_cannot_be_made_costs_its_pictures_and_not_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fence = Fence(tmp_path, FenceHolder("uid", 1))
    leads = leading(tmp_path, fence)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as ill:
        ill.setattr(history, "TensorBoardWriter", full)
        leads.resume_as_writer(tmp_path, fence, 0)
    leads.add_training(1, 0, 0.5, {})
    assert leads.flush()
    assert [line.step for line in decode((tmp_path / METRICS).read_bytes())] == [1]

"""Tests that ranks continue from the state of an earlier revision with updated code, or else keep that state."""

from __future__ import annotations

from pathlib import Path

import pytest

from disttrain_contract.agent_protocol import Revision
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.checkpoint.stored_snapshots import SnapshotStore
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch

FIX = {"param_gruops": "param_groups"}


class TypoJob(ScriptJob):
    """Runs `late_typo.py`, which has taken a snapshot after step 20 when it fails."""

    def __init__(self, folder: Path, client: str, edits: dict[str, str] | None = None) -> None:
        self.command = ["python", folder / "train.py", client]
        self.framework = client if client == "trainer" else None
        super().__init__(
            folder, self.command, framework=self.framework, resume_loops=client == "loop", snapshot_every_steps=5
        )
        self._updates = 0
        self._write(edits or {})
        assert not self.start()

    def _write(self, edits: dict[str, str]) -> None:
        text = (SCRIPTS / "late_typo.py").read_text()
        for old, new in edits.items():
            assert old in text
            text = text.replace(old, new)
        (self.folder / "train.py").write_text(text)

    def update(self, edits: dict[str, str]) -> bool:
        self._write(edits)
        self._updates += 1
        return self.start(revision=Revision(number=self._updates, is_pending=True))

    def lose_pods(self) -> None:
        """Keep only the snapshot that the agents store when a hold begins."""
        holder = FenceHolder(self._worker.job_uid, self._incarnation)
        assert SnapshotStore(self.job_dir, "job", holder).store(self.memory.files)
        self.memory.clear()

    def assert_undisturbed(self) -> None:
        assert self.digests == run_plain(self.folder, self.command, framework=self.framework).digests
        assert not self.not_restored and not self.recovery.difference


@pytest.mark.parametrize(("client", "source"), [("loop", "volume"), ("trainer", "memory")])
def test_model_that_does_not_fit_loses_nothing(tmp_path: Path, client: str, source: str) -> None:
    job = TypoJob(tmp_path, client)
    if source == "volume":
        job.lose_pods()
    for _ in range(2):  # The first attempt must not leave a record that the second takes for its own.
        assert not job.update(FIX | {"WIDTH = 8": "WIDTH = 9"})
    assert job.log.count("cannot continue from the job's state, because it belongs to another training call") >= 2
    assert job.update(FIX)
    assert job.restores == [f"{source} 20"]
    job.assert_undisturbed()


def test_edited_settings_take_effect_and_are_no_damage(tmp_path: Path) -> None:
    job = TypoJob(tmp_path, "loop")
    assert job.update(FIX | {"RATE = 0.01": "RATE = 0.002", "tensor(1.0)": "tensor(3.0)"})
    assert job.restores == ["memory 20"] and "rate 0.002 scale 3.0" in job.log
    assert not job.not_restored and not job.recovery.difference
    assert "the effect of the update of the code" in job.recovery.unchecked


@pytest.mark.parametrize("client", ["loop", "trainer"])
def test_error_after_training_repeats_no_step(tmp_path: Path, client: str) -> None:
    job = TypoJob(tmp_path, client, FIX | {"hexdigest()": "hex_digest()"})
    assert not job.update(FIX | {"WIDTH = 8": "WIDTH = 9"})
    assert job.update(FIX)
    assert job.restores[-1].endswith(" 40") and job.log.count("scale 1.0") == 2
    assert job.digests == run_plain(tmp_path, job.command, framework=job.framework).digests


def test_model_may_change_before_there_is_any_state(tmp_path: Path) -> None:
    job = TypoJob(tmp_path, "loop", {"nn.Linear(4, WIDTH)": "nn.Linear(5, WIDTH)"})
    assert job.update(FIX) and job.restores == []


@pytest.mark.parametrize("client", ["loop", "trainer"])
def test_other_optimizer_loses_nothing(tmp_path: Path, client: str) -> None:
    job = TypoJob(tmp_path, client)
    assert not job.update(FIX | {"optim.AdamW": "optim.SGD", "use_cpu=True": 'use_cpu=True, optim="sgd"'})
    assert job.update(FIX)
    job.assert_undisturbed()

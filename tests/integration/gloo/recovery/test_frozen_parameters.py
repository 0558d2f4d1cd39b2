"""Jobs with frozen parameters store them once, and never continue with other ones."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.checkpoint_files import StoredCheckpoint
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from support.checkpoints import flip_last_bit
from support.harness.gloo_ranks import Ranks
from support.scenarios.jobs import (
    STEPS,
    assert_state_close,
    kill_and_recover,
    kill_ranks,
    list_restores,
    load_checkpoint,
    load_state,
    run_job,
    start_paused,
    with_parallelism,
)

pytestmark = pytest.mark.torch


def make_config(folder: Path, shard: str | None = None) -> RunConfig:
    config = RunConfig(
        entrypoint="support.tasks.frozen:build",
        args=(f"--marker={folder / 'changed'}",),
        checkpoint=CheckpointConfig(every_steps=5, asynchronous=False),
    )
    return with_parallelism(config, shard=shard) if shard else config


def get_step(folder: Path, step: int) -> Path:
    return folder / "job" / "checkpoints" / f"step-{step:08d}"


def train_until_step_10(folder: Path, config: RunConfig) -> dict[str, torch.Tensor]:
    """Run the job, delete its final checkpoint and return that checkpoint's tensors."""
    run_job(folder, "job", config, 2)
    expected = load_state(folder, "job")
    shutil.rmtree(get_step(folder, STEPS))
    return expected


def assert_equal(actual: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.parametrize("shard", [None, "full"])
def test_damaged_frozen_file_costs_no_checkpoint(tmp_path: Path, shard: str | None) -> None:
    config = make_config(tmp_path, shard)
    expected = train_until_step_10(tmp_path, config)
    name = max(get_step(tmp_path, 10).glob("frozen-*")).name
    assert (get_step(tmp_path, 5) / name).samefile(get_step(tmp_path, 10) / name)
    flip_last_bit(get_step(tmp_path, 10) / name)

    assert [step for step, _ in list_restores(run_job(tmp_path, "job", config, 2, incarnation=2))] == [10]
    assert_equal(load_state(tmp_path, "job"), expected)
    for step in (5, 10, STEPS):
        checkpoint = StoredCheckpoint.open(get_step(tmp_path, step))
        checkpoint.verify(checkpoint.files)


def test_finished_job_repairs_its_result(tmp_path: Path) -> None:
    config = make_config(tmp_path)
    run_job(tmp_path, "job", config, 2)
    flip_last_bit(get_step(tmp_path, STEPS) / "frozen-model.safetensors")
    run_job(tmp_path, "job", config, 2, incarnation=2)
    checkpoint = StoredCheckpoint.open(get_step(tmp_path, STEPS))
    checkpoint.verify(checkpoint.files)


@pytest.mark.parametrize(("before", "after"), [(None, None), ("full", "full"), ("full", None)])
def test_checkpoint_replaces_changed_frozen_parameters(tmp_path: Path, before: str | None, after: str | None) -> None:
    expected = train_until_step_10(tmp_path, make_config(tmp_path, before))
    (tmp_path / "changed").touch()
    ranks = run_job(tmp_path, "job", make_config(tmp_path, after), 2, incarnation=2)
    assert list_restores(ranks) == [(10, "volume")]
    (assert_equal if before == after else assert_state_close)(load_state(tmp_path, "job"), expected)


def test_restart_from_memory_keeps_frozen_file(tmp_path: Path) -> None:
    config = make_config(tmp_path)
    run_job(tmp_path, "baseline", config, 2)
    ranks, gate = start_paused(tmp_path, config, 2, 7, snapshot_steps=1)
    kill_and_recover(ranks, gate, 0)
    assert list_restores(ranks)[-1][1] == "memory"
    assert_equal(load_state(tmp_path, "job"), load_state(tmp_path, "baseline"))
    assert (get_step(tmp_path, 5) / "frozen-model.safetensors").samefile(
        get_step(tmp_path, STEPS) / "frozen-model.safetensors"
    )


def test_restart_from_memory_refuses_changed_frozen_parameters(tmp_path: Path) -> None:
    """A snapshot leaves out the parameters that each process builds, so only a checkpoint has the original ones."""
    ranks, gate = start_paused(tmp_path, make_config(tmp_path), 2, 7, snapshot_steps=1)
    with ranks:
        (tmp_path / "changed").touch()
        kill_ranks(ranks, gate, 0)
        ranks.restart(incarnation=2)
        assert 0 not in ranks.wait_for_exit()
    assert ranks.reports.all_failed_with("model.0.weight")
    assert FailureClass.RECOVERY in {failure.failure_class for failure in ranks.reports.of(Failure)}


@pytest.mark.parametrize("shard", [None, "full"])
@pytest.mark.usefixtures("preloaded_transformers")
def test_lora_job_writes_base_model_once(tmp_path: Path, shard: str | None) -> None:
    pytest.importorskip("peft")
    config = replace(
        make_config(tmp_path, shard),
        entrypoint="support.tasks.frozen:build_lora",
        args=(),
        checkpoint=CheckpointConfig(every_steps=1, asynchronous=False),
    )
    commits = run_job(tmp_path, "job", config, 2).reports.checkpoints
    folder = get_step(tmp_path, commits[-1].step)
    tensors = StoredCheckpoint.open(folder).list_tensors()
    assert tensors["base_model.model.lm_head.weight"].tied_to == "base_model.model.transformer.wte.weight"
    for name, tensor in tensors.items():
        assert {file.startswith("frozen-") for file in tensor.files} == {"lora_" not in name}, name
    frozen = list(folder.glob("frozen-*"))
    assert all(path.stat().st_nlink == 3 for path in frozen)
    assert commits[0].bytes - commits[-1].bytes >= sum(path.stat().st_size for path in frozen) - 100
    assert load_checkpoint(tmp_path, "job", commits[-1].step)["model"].keys() == tensors.keys()


@pytest.mark.parametrize("shard", [None, "full"])
def test_irreparable_frozen_file_prevents_fresh_start(tmp_path: Path, shard: str | None) -> None:
    config = make_config(tmp_path, shard)
    train_until_step_10(tmp_path, config)
    for file in get_step(tmp_path, 10).glob("frozen-*"):
        flip_last_bit(file)
    (tmp_path / "changed").touch()
    with Ranks(tmp_path / "refused", config, 2, job_dir=tmp_path / "job", incarnation=2) as ranks:
        assert 0 not in ranks.wait_for_exit()
    assert "share a damaged file of frozen parameters" in ranks.output(0)
    assert sorted((tmp_path / "job" / "checkpoints").glob("step-*")) == [get_step(tmp_path, 5), get_step(tmp_path, 10)]

"""A task with a stream trains on each sample once and in the same step, whatever happens to its ranks."""

from __future__ import annotations

import re
import shutil
import signal
from collections.abc import Sequence
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.exits import ExitCode
from disttrain_contract.strategy import Privacy, StrategyConfig, Synchronization
from support.harness.gloo_ranks import DEADLINE, Ranks
from support.scenarios.jobs import (
    assert_succeeds,
    list_restores,
    load_checkpoint,
    run_job,
    with_args,
    with_parallelism,
    with_strategy,
)
from support.tasks.streams import BATCH_SIZE, list_part, train_on

pytestmark = pytest.mark.torch

STEPS = 30


def make_job(kind: str, *args: str) -> RunConfig:
    checkpoint = CheckpointConfig(every_steps=10, asynchronous=False)
    return RunConfig(entrypoint="support.tasks.streams:build", args=(f"--kind={kind}", *args), checkpoint=checkpoint)


def cut(numbers: Sequence[int], size: int = BATCH_SIZE) -> list[Sequence[int]]:
    return [numbers[first : first + size] for first in range(0, len(numbers), size)]


def cut_parts(samples: int) -> list[Sequence[int]]:
    first, second = (cut(list_part(samples, index, 2), BATCH_SIZE // 2) for index in range(2))
    return [[*a, *b] for a, b in zip_longest(first, second, fillvalue=())]


def load_weights(folder: Path, name: str = "job") -> torch.Tensor:
    return load_checkpoint(folder, name, STEPS)["model"]["0.weight"]


def assert_trained_on(folder: Path, batches: Sequence[Sequence[int]]) -> None:
    torch.testing.assert_close(load_weights(folder), train_on(batches[:STEPS]))


def run_with_failure(
    folder: Path, job: RunConfig, sample: int, victim: int, world: int = 2, to: int = 2, *, snapshot_steps: int
) -> Ranks:
    """Let the rank that gets this sample die, and finish the job on `to` ranks."""
    job = with_args(job, f"--kill_at={sample}", f"--marker={folder / 'killed'}")
    with Ranks(
        folder / "logs", job, world, job_dir=folder / "job", supervised=True, snapshot_steps=snapshot_steps
    ) as ranks:
        ranks.processes[victim].join(DEADLINE)
        assert ranks.processes[victim].exitcode == -signal.SIGKILL, ranks.output(victim)
        ranks.kill(victim)  # Its pod is lost too.
        ranks.restart(incarnation=2, world=to)
        assert ranks.wait_for_exit()[:to] == [0] * to, ranks.output(0) + ranks.output(1)
    return ranks


def list_offsets(ranks: Ranks, rank: int) -> list[int]:
    return [int(offset) for offset in re.findall(r"opened at (\d+)", ranks.output(rank))]


def test_replacement_continues_from_state_of_stream(tmp_path: Path) -> None:
    ranks = run_with_failure(tmp_path, make_job("stateful"), sample=22 * BATCH_SIZE, victim=0, snapshot_steps=1)
    assert list_restores(ranks)[-1] == (22, "memory")
    assert list_offsets(ranks, 0)[-1] == list_offsets(ranks, 1)[-1] == 15 * BATCH_SIZE
    assert_trained_on(tmp_path, cut(range(200)))


def test_resize_keeps_batches(tmp_path: Path) -> None:
    job = replace(make_job("plain", "--samples=100", "--loaders=2"), elastic=True)
    run_with_failure(tmp_path, job, sample=59, victim=2, world=3, to=2, snapshot_steps=1)
    assert_trained_on(tmp_path, cut(range(100)) + cut(range(99, -1, -1)))


def test_inexact_state_is_not_trusted(tmp_path: Path) -> None:
    ranks = run_with_failure(tmp_path, make_job("inexact"), sample=22 * BATCH_SIZE, victim=0, snapshot_steps=1)
    assert "read from its start instead" in ranks.output(0)
    assert_trained_on(tmp_path, cut(range(200)))


@pytest.mark.parametrize(("step", "source"), [(10, "volume"), (15, "memory")])
def test_sharded_model_rewinds_stream(tmp_path: Path, step: int, source: str) -> None:
    job = replace(
        with_parallelism(make_job("stateful"), shard="full"),
        recovers_from_memory=source == "memory",
    )
    ranks = run_with_failure(tmp_path, job, sample=17 * BATCH_SIZE, victim=0, snapshot_steps=3)
    assert list_restores(ranks)[-1] == (step, source)
    assert_trained_on(tmp_path, cut(range(200)))


def test_local_steps_rewind_stream(tmp_path: Path) -> None:
    """The gradients do not depend on the weights, so the average of the replicas is the result of one process."""
    job = with_strategy(make_job("stateful"), synchronization=Synchronization(method="modelAveraging", every_steps=7))
    ranks = run_with_failure(tmp_path, job, sample=26 * BATCH_SIZE, victim=0, snapshot_steps=1)
    assert list_restores(ranks)[-1] == (21, "memory")
    assert_trained_on(tmp_path, cut(range(200)))


def test_part_continues_after_its_only_reader_dies(tmp_path: Path) -> None:
    """The second part ends after 11 steps, the first after 23, and then both begin again."""
    ranks = run_with_failure(tmp_path, make_job("parts", "--samples=100"), sample=60, victim=0, snapshot_steps=1)
    assert 15 * BATCH_SIZE // 2 in list_offsets(ranks, 0)[-2:]
    assert_trained_on(tmp_path, 2 * cut_parts(100))


@pytest.mark.parametrize("kind", ["stateful", "endless"])
def test_checkpoint_resumes_on_other_number_of_ranks(tmp_path: Path, kind: str) -> None:
    run_job(tmp_path, "baseline", make_job(kind, "--samples=70"), 1)
    run_job(tmp_path, "job", make_job(kind, "--samples=70", "--steps=19"), 2)
    assert list_restores(run_job(tmp_path, "job", make_job(kind, "--samples=70"), 3, incarnation=2))[0][0] == 19
    torch.testing.assert_close(load_weights(tmp_path), load_weights(tmp_path, "baseline"))


def assert_refused(folder: Path, job: RunConfig, message: str, world: int = 2, incarnation: int = 1) -> None:
    with Ranks(folder / "refused-logs", job, world, job_dir=folder / "job", incarnation=incarnation) as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit(), ranks.output(0)
    assert ranks.reports.all_failed_with(message), ranks.output(0)


def test_resize_of_parts_is_refused_and_loses_nothing(tmp_path: Path) -> None:
    run_job(tmp_path, "job", make_job("parts", "--steps=19"), 2)
    assert_refused(tmp_path, make_job("parts"), "split into 2 parts and would now be split into 3", 3, incarnation=2)
    with Ranks(tmp_path / "logs", make_job("parts"), 2, job_dir=tmp_path / "job", incarnation=3) as ranks:
        assert_succeeds(ranks)
    assert_trained_on(tmp_path, cut_parts(200))


def test_changed_stream_is_refused(tmp_path: Path) -> None:
    run_job(tmp_path, "job", make_job("stateful", "--steps=19"), 1)
    assert_refused(tmp_path, make_job("stateful", "--samples=50"), "yields other samples", 1, incarnation=2)


PRIVATE = StrategyConfig(privacy=Privacy(noise_multiplier=1.0, max_grad_norm=1.0))
GOSSIP = Synchronization(method="gossip")


@pytest.mark.parametrize(
    ("job", "message", "world"),
    [
        (make_job("by-rank"), "different samples on different ranks", 2),
        (make_job("unseeded"), "yields other samples for step 1", 1),
        (make_job("empty"), "yields no samples", 1),
        (make_job("same-parts"), "begin with the same samples", 2),
        (replace(make_job("parts"), elastic=True), "Remove spec.elastic", 1),
        (with_strategy(make_job("parts"), synchronization=GOSSIP), "Use allReduce", 2),
        (replace(make_job("plain"), strategy=PRIVATE), "strategy.privacy draws samples", 1),
    ],
)
def test_unsuitable_stream_is_refused(tmp_path: Path, job: RunConfig, message: str, world: int) -> None:
    assert_refused(tmp_path, job, message, world)


def test_shuffled_parts_see_each_sample_once(tmp_path: Path) -> None:
    job = make_job("shuffled-parts", f"--samples={STEPS * BATCH_SIZE}")
    run_job(tmp_path, "job", job, 2)
    expected = load_weights(tmp_path)
    assert expected[0].count_nonzero() == STEPS * BATCH_SIZE
    shutil.rmtree(tmp_path / "job" / "checkpoints" / f"step-{STEPS:08d}")
    ranks = run_job(tmp_path, "job", job, 2, incarnation=2)
    assert list_restores(ranks) == [(20, "volume")] and "read from its start" not in ranks.output(0)
    assert torch.equal(load_weights(tmp_path), expected)


def test_ended_part_keeps_running_statistics(tmp_path: Path) -> None:
    run_job(tmp_path, "job", RunConfig(entrypoint="support.tasks.streams:build_with_short_part"), 2)
    assert load_checkpoint(tmp_path, "job", 10)["model"]["0.num_batches_tracked"] == 2

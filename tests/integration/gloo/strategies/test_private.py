"""DP-SGD in real groups: the sum that one process would compute, the noise that was promised, and an account that is right."""

from __future__ import annotations

import json
import shutil
import signal
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")
pytest.importorskip("opacus")

import torch
from opacus.accountants import RDPAccountant
from safetensors.torch import load_file
from torch import nn

from disttrain_contract.env import CheckpointConfig, EvaluationConfig, RunConfig
from disttrain_contract.messages import Progress, Restore
from disttrain_contract.strategy import Privacy, StrategyConfig, Synchronization
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.rng import RngStream, reseed
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.privacy.accountant import Span, noise_key, poisson
from disttrain_runtime.strategies.privacy.accounted_steps import drawn_share
from disttrain_runtime.strategies.privacy.ledger import Book, decode
from disttrain_runtime.strategies.privacy.noise import noisy
from disttrain_runtime.strategies.privacy.private import Private, require_single_samples
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch, training_batches
from disttrain_runtime.trainer.sampler import SampleOrder
from support.cases import more
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.tasks import parallel as split_tasks
from support.tasks.basic import build

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

STEPS, SAMPLES, BATCH = 12, 60, 10
PRIVACY = Privacy(noise_multiplier=1.1, max_grad_norm=0.5, delta=1e-3)
PLAIN = (
    f"--steps={STEPS}",
    f"--samples={SAMPLES}",
    f"--batch-size={BATCH}",
    "--noise=0",
    "--dropout=0",
    "--norm=false",
)
TASK = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=PLAIN,
    strategy=StrategyConfig(privacy=PRIVACY),
    checkpoint=CheckpointConfig(every_steps=5, asynchronous=False),
)


def volume(folder: Path, name: str, secret: bytes = b"s" * 32) -> Path:
    """A job directory whose secret is known, so that two runs can be compared."""
    (folder / name).mkdir()
    (folder / name / "privacy.json").write_bytes(Book(secret).encode())
    return folder / name


def run(folder: Path, job_dir: Path, config: RunConfig = TASK, world: int = 2, incarnation: int = 1) -> Ranks:
    logs = folder / f"logs-{job_dir.name}-{incarnation}"
    with Ranks(logs, config, world, job_dir=job_dir, incarnation=incarnation) as ranks:
        assert ranks.ended() == [0] * world, ranks.output(0)
        return ranks


def book(job_dir: Path) -> Book:
    return decode((job_dir / "privacy.json").read_bytes())


def opacus_says(steps: int, privacy: Privacy = PRIVACY, rate: float = BATCH / SAMPLES) -> float:
    accountant = RDPAccountant()
    for _ in range(steps):
        accountant.step(noise_multiplier=privacy.noise_multiplier, sample_rate=rate)
    return float(accountant.get_epsilon(delta=privacy.delta))


def plain(**more: Any) -> Task:
    """As the ranks make it."""
    return build(steps=STEPS, samples=SAMPLES, batch_size=BATCH, noise=0, dropout=0, norm=False, **more)


def train_reference(
    secret: bytes, span: Span, privacy: Privacy = PRIVACY, make: Callable[[], Task] = plain, limit: float | None = None
) -> dict[str, torch.Tensor]:
    """The formula, sample by sample. `limit`: of the norm of the whole gradient, noise and all."""
    reseed(0, RngStream.BUILD, 0, 0)
    task = make()
    parameters = list(task.model.parameters())
    optimizer = task.optimizer(parameters)
    assert task.schedule is not None
    schedule = task.schedule(optimizer)
    for step in range(STEPS):
        sums = [torch.zeros_like(p) for p in parameters]
        for index in poisson(secret, span, step, SAMPLES):
            inputs, target = task.train_data[index]
            loss = task.loss(task.model(inputs[None]), target[None])
            gradients = torch.autograd.grad(loss, parameters, allow_unused=True, materialize_grads=True)
            norm = torch.sqrt(sum(g.square().sum() for g in gradients))  # type: ignore[arg-type]
            factor = min(1.0, privacy.max_grad_norm / (float(norm) + 1e-6))
            for total, gradient in zip(sums, gradients, strict=True):
                total += gradient * factor
        std = privacy.noise_multiplier * privacy.max_grad_norm
        for parameter, total in zip(parameters, noisy(sums, std, noise_key(secret, span, step)), strict=True):
            parameter.grad = total / BATCH
        if limit is not None:
            nn.utils.clip_grad_norm_(parameters, limit)
        optimizer.step()
        schedule.step()
    return dict(task.model.state_dict())


@pytest.mark.parametrize(("world", "accumulate"), [(3, 3), *more((2, 2), (4, 1))])
def test_any_number_of_ranks_trains_what_the_formula_says_sample_by_sample(
    tmp_path: Path, world: int, accumulate: int
) -> None:
    """Batches are drawn by chance: of any size, so that ranks may go without. Layers that the loss has no need of get noise, and nothing else."""
    strategy = StrategyConfig(privacy=PRIVACY, accumulate=accumulate)
    config = replace(TASK, args=(*PLAIN, "--beside=true"), strategy=strategy)
    told = run(tmp_path, volume(tmp_path, "job"), config, world=world).reports
    (span,) = book(tmp_path / "job").spans
    assert (span.world_size, span.first, span.end) == (world, 0, STEPS)
    expected = train_reference(b"s" * 32, span, make=partial(plain, beside=True))
    found = load_file(tmp_path / "job" / "checkpoints" / f"step-{STEPS:08d}" / "model.safetensors")
    for name, value in expected.items():
        torch.testing.assert_close(found[name], value, rtol=2e-5, atol=2e-6)
    assert told.progress.metrics["epsilon"] == pytest.approx(opacus_says(STEPS), rel=1e-9)
    assert told.progress.loss is None, "the loss on training data is not covered by epsilon, so nobody is told"
    history = (tmp_path / "job" / "metrics.jsonl").read_text()
    assert '"loss"' not in history
    measured = [line["training"] for line in map(json.loads, history.splitlines()) if "training" in line]
    assert len(measured) == STEPS and measured[-1]["epsilon"] == told.progress.metrics["epsilon"]


@pytest.mark.more
@pytest.mark.parametrize(
    "chosen",
    [
        {"activation_checkpointing": True, "max_grad_norm": 0.2},
        {"synchronization": Synchronization(method="parameterServer", servers=2), "max_grad_norm": 0.2},
    ],
    ids=["recomputed", "servers"],
)
def test_whatever_else_is_chosen_the_sum_is_the_same(tmp_path: Path, chosen: dict[str, Any]) -> None:
    """Blocks that are computed again count once; the whole gradient is clipped behind its noise, which costs no privacy."""
    strategy, entrypoint = StrategyConfig(privacy=PRIVACY, **chosen), "support.tasks.parallel:build"
    config = replace(TASK, entrypoint=entrypoint, args=(*PLAIN[:3], "--sgd=0.5"), strategy=strategy)
    told = run(tmp_path, volume(tmp_path, "job"), config, world=3).reports
    (span,) = book(tmp_path / "job").spans
    make = partial(split_tasks.build, steps=STEPS, samples=SAMPLES, batch_size=BATCH, sgd=0.5)
    found = load_file(tmp_path / "job" / "checkpoints" / f"step-{STEPS:08d}" / "model.safetensors")
    for name, value in train_reference(b"s" * 32, span, make=make, limit=0.2).items():
        torch.testing.assert_close(found[name], value, rtol=2e-5, atol=2e-6)
    assert told.progress.metrics["epsilon"] == pytest.approx(opacus_says(STEPS), rel=1e-9)


@pytest.mark.more
def test_steps_that_servers_run_again_after_a_death_are_the_same_releases(tmp_path: Path) -> None:
    """All go back to the meeting after step 16."""
    strategy = StrategyConfig(privacy=PRIVACY, synchronization=Synchronization(method="parameterServer"))
    door = StepGate(tmp_path, 19)
    config = replace(TASK, args=("--steps=24", *PLAIN[1:], f"--doors={tmp_path}", "--at=[19]"), strategy=strategy)
    for name in ("quiet", "job"):
        with Ranks(tmp_path / f"{name}-logs", config, 2, job_dir=volume(tmp_path, name), regroups=True) as ranks:
            door.arrive()
            if name == "job":
                ranks.kill(1)
            door.open()
            if name == "job":
                ranks.regroup(incarnation=2)
            assert ranks.ended() == [0, 0], ranks.output(0)
    assert ranks.reports.of(Restore)[-1] == Restore(step=16, source="survivor")
    assert checkpoint_digests(tmp_path / "job", 24) == checkpoint_digests(tmp_path / "quiet", 24)
    assert book(tmp_path / "job").spans == book(tmp_path / "quiet").spans


class Aside(nn.Module):
    """Asks its second layer in each pass, and does not always use what that says."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.used = nn.Linear(12, 2), nn.Linear(12, 2), (False,)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        said = [self.second(inputs) for _ in self.used]
        return self.first(inputs) + sum(s for s, used in zip(said, self.used, strict=True) if used)


def private(model: nn.Module, precision: str = "fp32", **chosen: Any) -> Private:
    """Alone in its group."""
    config = StrategyConfig(privacy=PRIVACY, precision=precision, **chosen)
    strategy = make_strategy(config, replace(plain(), model=model), torch.device("cpu"))
    assert isinstance(strategy, Private)
    with single_rank_group():
        strategy.join(Group(0, 1, torch.device("cpu")))
    return strategy


def batch_of(task: Task, step: int = 0) -> Batch:
    order = SampleOrder(seed=0, samples=SAMPLES, batch_size=BATCH)
    return next(training_batches(task, order, [order.batch_slice(step, 0, 1)], torch.device("cpu")))


def test_what_one_pass_leaves_out_the_next_one_does_not_mistake() -> None:
    torch.manual_seed(0)
    model = Aside()
    strategy = private(model)

    def sums(step: int, *used: bool) -> list[torch.Tensor]:
        model.used = used
        strategy._private.zero_grad(set_to_none=True)
        strategy.clipped(batch_of(strategy.task, step))
        return strategy.sums()

    expected = sums(1, True)
    assert [bool(part.any()) for part in expected] == [True] * 4
    assert [bool(part.any()) for part in sums(0, False)] == [True, True, False, False]
    assert all(map(torch.equal, sums(1, True), expected))
    with pytest.raises(TaskError, match="of 'second.weight' only their sum is"):
        sums(1, True, False)


class ByToken(nn.Module):
    """Three tokens a sample. What trains sees them in one long row, and would have each of them clipped by itself."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(4, 2)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.head(inputs.reshape(-1, 4)).view(len(inputs), 3, 2).mean(1)


def in_pieces(samples: list[tuple[torch.Tensor, torch.Tensor]]) -> tuple[torch.Tensor, torch.Tensor]:
    """Two records of each sample."""
    inputs, targets = torch.utils.data.default_collate(samples)
    return inputs.repeat(2, 1), targets.repeat(2)


class Scaled(nn.Linear):
    """With a parameter that is one number."""

    def __init__(self) -> None:
        super().__init__(12, 2)
        self.scale = nn.Parameter(torch.tensor(1.0))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.scale * super().forward(inputs)


def test_a_parameter_may_be_one_number() -> None:
    strategy = private(Scaled())
    strategy.warm_up(batch_of(strategy.task))


def test_what_is_clipped_is_a_sample_and_no_piece_of_one() -> None:
    tokens, records = private(ByToken()), private(nn.Linear(12, 2))
    records.task = replace(records.task, collate=in_pieces)
    for strategy, says in ((tokens, "'head.weight' saw 30"), (records, "'weight' saw 20")):
        for way in (strategy.clipped, strategy.warm_up):
            with pytest.raises(TaskError, match=f"{says} rows of 10 samples"):
                way(batch_of(strategy.task))
            strategy.rollback()


class Tied(nn.Module):
    """Words, and their weights once more behind the layer's back."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.body = nn.Embedding(16, 8, padding_idx=0), nn.Linear(8, 8)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        seen = self.body(self.words((4 * inputs.abs()).long().clamp(max=15))).mean(1)
        return seen @ self.words.weight.T


class Untied(Tied):
    """The same with a head of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(8, 16)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        seen = self.body(self.words((4 * inputs.abs()).long().clamp(max=15))).mean(1)
        logits: torch.Tensor = self.head(seen)
        return logits


class Circle(nn.Module):
    """Its convolution goes round, and opacus reckons as if there were zeros around."""

    def __init__(self) -> None:
        super().__init__()
        self.round, self.head = nn.Conv1d(1, 4, 11, padding=5, padding_mode="circular"), nn.Linear(48, 16)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(self.round(inputs.unsqueeze(1)).flatten(1))
        return logits


def test_layers_whose_gradients_opacus_has_only_nearly_are_trained_all_the_same() -> None:
    torch.manual_seed(0)
    strategy = private(Circle())
    strategy.warm_up(batch_of(strategy.task))


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_weights_that_are_used_behind_their_layers_back_are_found_out_at_the_start(precision: str) -> None:
    """The layer would tell a part of their gradient, and that alone would be trained."""
    torch.manual_seed(0)
    sound, tied = private(Untied(), precision), private(Tied(), precision)
    sound.warm_up(batch_of(sound.task))
    assert all(p.grad is None and p.grad_sample is None for p in sound._private.params)
    with pytest.raises(TaskError, match="of 'words.weight' only their sum is"):
        tied.warm_up(batch_of(tied.task))


@pytest.mark.parametrize(
    ("layer", "says"),
    [
        (nn.BatchNorm1d(12, affine=False, track_running_stats=False), "batch normalisation"),
        (nn.Embedding(4, 4, scale_grad_by_freq=True), "scale_grad_by_freq"),
        (nn.EmbeddingBag(4, 4, max_norm=1.0), "max_norm"),
    ],
)
def test_layers_that_mix_samples_are_refused(layer: nn.Module, says: str) -> None:
    with pytest.raises(TaskError, match=says):
        require_single_samples(nn.Sequential(layer, nn.Linear(12, 2)))


def test_a_normalisation_that_stays_as_somebody_else_has_trained_it_mixes_nothing() -> None:
    require_single_samples(nn.Sequential(nn.BatchNorm1d(12, affine=False), nn.Linear(12, 2)))


def test_passes_of_half_the_width_train_the_same_within_the_rounding(tmp_path: Path) -> None:
    """Gradients of single samples are rounded before they are clipped, never behind it."""
    config = replace(TASK, strategy=StrategyConfig(privacy=PRIVACY, precision="bf16"))
    # Adam's first step is the sign of a gradient: where some secret's noise cancels one, rounding moves that weight by twice the rate.
    secret = b"t" * 32
    run(tmp_path, volume(tmp_path, "job", secret), config)
    (span,) = book(tmp_path / "job").spans
    found = load_file(tmp_path / "job" / "checkpoints" / f"step-{STEPS:08d}" / "model.safetensors")
    expected = train_reference(secret, span)
    assert any(not torch.equal(found[name], value) for name, value in expected.items())
    for name, value in expected.items():
        torch.testing.assert_close(found[name], value, rtol=1e-2, atol=2e-3)


def test_a_death_in_the_middle_changes_neither_the_model_nor_what_is_spent(tmp_path: Path) -> None:
    """The step that was broken off is run again with the same sample and the same noise: one release."""
    door = StepGate(tmp_path, 7)
    config = replace(TASK, args=(*PLAIN, f"--doors={tmp_path}", "--at=[7]"))
    with Ranks(tmp_path / "quiet-logs", config, 2, job_dir=volume(tmp_path, "quiet")) as quiet:
        door.arrive()
        door.open()
        assert quiet.ended() == [0, 0], quiet.output(0)
    with Ranks(tmp_path / "logs", config, 2, job_dir=volume(tmp_path, "job"), regroups=True) as ranks:
        door.arrive()
        ranks.kill(1)
        door.open()
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0, 0], ranks.output(0)
    assert ranks.reports.of(Restore)[-1] == Restore(step=7, source="survivor")
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)
    assert book(tmp_path / "job").spans == book(tmp_path / "quiet").spans
    assert ranks.reports.progress.metrics["epsilon"] == pytest.approx(opacus_says(STEPS), rel=1e-9)


@pytest.mark.more
def test_restored_from_the_volume_it_ends_with_the_same_bits_and_never_says_less_than_before(tmp_path: Path) -> None:
    door = StepGate(tmp_path, 8)
    config = replace(TASK, args=(*PLAIN, f"--doors={tmp_path}", "--at=[8]"))
    run_through(tmp_path, config, door, "quiet", None)
    run_through(tmp_path, config, door, "job", signal.SIGKILL)
    assert book(tmp_path / "job").spans[0].end == 9, "what began is written down, finished or not"
    told = run(tmp_path, tmp_path / "job", config, incarnation=2).reports
    assert told.restores[0].step == 5
    first = told.of(Progress)[0]
    assert first.step < 9
    assert first.metrics["epsilon"] == pytest.approx(opacus_says(9), rel=1e-9), (
        "steps 6 to 9 were run, whoever forgot them"
    )
    assert told.progress.metrics["epsilon"] == pytest.approx(opacus_says(STEPS), rel=1e-9)
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


def run_through(folder: Path, config: RunConfig, door: StepGate, name: str, number: int | None) -> None:
    """Stop before the door; go on, or die."""
    with Ranks(folder / f"{name}-logs", config, 2, job_dir=volume(folder, name)) as ranks:
        door.arrive()
        if number is not None:
            ranks.kill(1, number)
        door.open()
        ranks.ended()


@pytest.mark.more
def test_steps_that_are_run_again_by_another_number_of_ranks_are_spent_twice(tmp_path: Path) -> None:
    """Other ranks draw other random numbers, so it is another release: sample and noise are its own, and both count."""
    door = StepGate(tmp_path, 8)
    config = replace(TASK, args=(*PLAIN, f"--doors={tmp_path}", "--at=[8]"))
    run_through(tmp_path, config, door, "job", signal.SIGKILL)
    told = run(tmp_path, tmp_path / "job", config, world=1, incarnation=2).reports
    assert spent(tmp_path / "job") == [(1, 5, STEPS), (2, 0, 9)]
    assert told.progress.metrics["epsilon"] == pytest.approx(opacus_says(9 + STEPS - 5), rel=1e-9)


def spent(job_dir: Path) -> list[tuple[int, int, int]]:
    return sorted((s.world_size, s.first, s.end) for s in book(job_dir).spans)


def forget(job_dir: Path, *steps: int) -> None:
    for step in steps:
        shutil.rmtree(job_dir / "checkpoints" / f"step-{step:08d}")


@pytest.mark.more
def test_a_number_of_ranks_that_comes_back_to_other_weights_draws_anew(tmp_path: Path) -> None:
    """Two ranks finish. One rank goes on from an older checkpoint, and two from one of its: steps 10 and 11 are run by two ranks for the
    second time, with other weights. With the same noise the difference of both would be bare."""
    job = volume(tmp_path, "job")
    run(tmp_path, job)
    first = checkpoint_digests(job, STEPS)
    forget(job, 10, STEPS)
    run(tmp_path, job, world=1, incarnation=2)
    forget(job, STEPS)
    told = run(tmp_path, job, incarnation=3).reports
    assert told.restores[0].step == 10
    assert spent(job) == [(1, 5, STEPS), (2, 0, STEPS), (2, 10, STEPS)]
    assert told.progress.metrics["epsilon"] == pytest.approx(opacus_says(STEPS + 7 + 2), rel=1e-9)
    forget(job, 10, STEPS)
    run(tmp_path, job, incarnation=4)
    assert checkpoint_digests(job, STEPS) == first, "from the checkpoint of before, all is as it was before"
    assert len(spent(job)) == 3


@pytest.mark.more
@pytest.mark.parametrize(("said", "counts", "doubted"), [(None, 0.1 / SAMPLES, False), (0.5, 0.5, True)])
def test_delta_follows_from_the_data_and_one_that_promises_nothing_is_told(
    tmp_path: Path, said: float | None, counts: float, doubted: bool
) -> None:
    config = replace(TASK, strategy=StrategyConfig(privacy=replace(PRIVACY, delta=said)))
    with Ranks(tmp_path / "logs", config, 1, job_dir=tmp_path / "job") as ranks:
        assert ranks.ended() == [0], ranks.output(0)
    assert ranks.reports.progress.metrics["delta"] == pytest.approx(counts)
    assert ("delta is 0.5, but there are 60 samples" in ranks.output(0)) is doubted


def test_nobody_is_told_how_many_samples_a_step_had() -> None:
    """One more would show; reports of speed count what is expected."""
    span = Span(run="a", world_size=3, noise_multiplier=1.0, sample_rate=0.1)
    order = SampleOrder(seed=0, samples=200, batch_size=20)
    shares = [[drawn_share(b"s" * 32, span, order, step, rank, 3) for rank in range(3)] for step in range(20)]
    assert {share.global_batch_size for step in shares for share in step} == {20}
    assert len({sum(share.num_samples for share in step) for step in shares}) > 5


def test_it_ends_well_before_the_target_is_passed(tmp_path: Path) -> None:
    target = opacus_says(8) * 1.0001
    config = replace(TASK, strategy=StrategyConfig(privacy=replace(PRIVACY, target_epsilon=target)))
    told = run(tmp_path, volume(tmp_path, "job"), config).reports
    assert told.progress.step == told.progress.total_steps == 8
    assert told.progress.metrics["epsilon"] == pytest.approx(opacus_says(8), rel=1e-9)
    assert told.progress.ended is not None
    assert told.progress.ended.reason == "TargetEpsilonReached"
    assert told.checkpoints[-1].step == 8
    again = run(tmp_path, tmp_path / "job", config, incarnation=2).reports
    assert (again.restores[0].step, again.progress.step, again.checkpoints) == (8, 8, [])


@pytest.mark.parametrize(
    ("args", "job_dir", "says"),
    [
        (PLAIN[:-1], True, "BatchNorm cannot support training with differential privacy"),
        ((*PLAIN, "--centred=true"), True, "the buffer '0.mean' changes in training"),
        ((*PLAIN, "--batch-size=70"), True, "choose a smaller batch_size"),
        (PLAIN, False, "needs a checkpoint volume"),
    ],
)
def test_what_cannot_be_private_is_refused(tmp_path: Path, args: tuple[str, ...], job_dir: bool, says: str) -> None:
    config = replace(TASK, args=args, checkpoint=CheckpointConfig())
    with Ranks(tmp_path / "logs", config, 1, job_dir=tmp_path / "job" if job_dir else None) as ranks:
        assert ranks.ended() == [64]
    assert says in ranks.reports.failure(0).message


def test_a_model_that_was_trained_without_privacy_cannot_become_private(tmp_path: Path) -> None:
    run(tmp_path, tmp_path / "job", replace(TASK, strategy=StrategyConfig(), args=(*PLAIN, "--steps=5")), world=1)
    with Ranks(tmp_path / "logs", TASK, 1, job_dir=tmp_path / "job", incarnation=2) as ranks:
        assert ranks.ended() == [64]
    assert "cannot go on from one without" in ranks.reports.failure(0).message


@pytest.mark.more
def test_nor_can_one_that_went_on_without_privacy_in_between(tmp_path: Path) -> None:
    """The ledger is there, and knows nothing of steps 5 to 9."""
    job = volume(tmp_path, "job")
    run(tmp_path, job, replace(TASK, args=(*PLAIN, "--steps=5")), world=1)
    run(tmp_path, job, replace(TASK, strategy=StrategyConfig(), args=(*PLAIN, "--steps=10")), world=1, incarnation=2)
    with Ranks(tmp_path / "logs", TASK, 1, job_dir=job, incarnation=3) as ranks:
        assert ranks.ended() == [64]
    assert "trained for 10 steps without strategy.privacy" in ranks.reports.failure(0).message


@pytest.mark.more
def test_who_was_in_the_data_can_be_told_from_a_plain_model_and_not_from_a_private_one(tmp_path: Path) -> None:
    """Yeom et al. 2018: guess that a sample was trained on when its loss is below the average. Labels are coin flips, so a model
    can know those of its samples only by heart. The advantage of the guess is the rate of hits minus that of false alarms: 0.5 for
    a perfect memory, because half of the other labels are right by chance."""
    args = ("--steps=150",)
    config = replace(TASK, entrypoint="support.tasks.private:build", args=args, evaluation=EvaluationConfig())
    plain = replace(config, strategy=StrategyConfig())
    private = replace(config, strategy=StrategyConfig(privacy=replace(PRIVACY, noise_multiplier=4.0)))
    advantage: dict[str, float] = {}
    for name, each in {"plain": plain, "private": private}.items():
        run(tmp_path, volume(tmp_path, name), each, world=2)
        advantage[name] = attack(load_file(tmp_path / name / "checkpoints" / "step-00000150" / "model.safetensors"))
    assert advantage["plain"] > 0.4
    assert advantage["private"] < 0.15


def attack(weights: dict[str, torch.Tensor]) -> float:
    from support.tasks.private import coins, model

    attacked = model()
    attacked.load_state_dict(weights)

    def losses(members: bool) -> torch.Tensor:
        points, labels = coins(members)
        with torch.no_grad():
            return torch.nn.functional.cross_entropy(attacked(points), labels, reduction="none")

    inside, outside = losses(True), losses(False)
    threshold = torch.cat([inside, outside]).mean()
    return float((inside < threshold).double().mean() - (outside < threshold).double().mean())


class LayerScale(nn.Module):
    """Has a parameter of its own, so opacus has no formula for it and runs it again for each sample."""

    def __init__(self) -> None:
        super().__init__()
        self.layer, self.scale = nn.Linear(12, 12), nn.Parameter(torch.ones(12))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.scale * self.layer(inputs).tanh()


def test_a_recomputed_block_without_a_formula_has_the_same_clipped_gradients() -> None:
    found = []
    for recomputed in (False, True):
        torch.manual_seed(0)
        strategy = private(nn.Sequential(LayerScale(), nn.Linear(12, 2)), activation_checkpointing=recomputed)
        strategy.clipped(batch_of(strategy.task, 0))
        found.append(strategy.sums())
    torch.testing.assert_close(*found)

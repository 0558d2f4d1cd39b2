"""Tests `TrainingContext` in a single process: what it refuses, what it rolls back and how it resumes."""

from __future__ import annotations

import copy
import json
import re
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, random_split
from torchdata.stateful_dataloader import StatefulDataLoader

from disttrain_contract import env as contract
from disttrain_contract.exits import ExitCode
from disttrain_contract.messages import Progress, RecoveryMode
from disttrain_runtime import TrainingContext
from disttrain_runtime.checkpoint.saver import Saver
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import (
    DivergedError,
    ForeignCheckpointError,
    PeerGoneError,
    RunChangedError,
    StateMismatchError,
    StorageError,
    UsageError,
)
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery import context
from disttrain_runtime.recovery.consistency import ConsistencyCheck
from support.cases import more

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("restore_signal_handlers")]


@pytest.fixture(autouse=True)
def _simulate_new_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "_used_directories", set())


@pytest.fixture
def reconfigurable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the rank survive a `PeerGoneError`, as if an agent gave it the same rank in a new group."""
    monkeypatch.setattr(RankRuntime, "can_reconfigure", True)
    monkeypatch.setattr(RankRuntime, "wait_for_reconfigure", lambda _: True)


class NoisyData(Dataset[Tensor]):
    def __len__(self) -> int:
        return 12

    def __getitem__(self, index: int) -> Tensor:
        return torch.randn(4) + index


class NoisyStream(IterableDataset[Tensor]):
    def __iter__(self) -> Iterator[Tensor]:
        return (torch.randn(4) + index for index in range(12))


class CountingStream(IterableDataset[Tensor]):
    """A stream that keeps its position in itself, so that a second pass continues where the first one was."""

    position = epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]

    def __iter__(self) -> Iterator[Tensor]:
        while self.position < 12:
            self.position += 1
            yield torch.arange(4.0).mul(self.position + 12 * self.epoch).sin()
        self.position = 0


class Script:
    """The objects of a small training script."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 1))
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.state: dict[str, Any] = {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler}

    def update(self, inputs: Tensor | None = None, before_update: Callable[[], object] = lambda: None) -> None:
        self.optimizer.zero_grad()
        self.model(torch.randn(3, 4) if inputs is None else inputs).square().mean().backward()
        before_update()
        self.optimizer.step()

    def train(self, loader: Iterable[Tensor], fault: Callable[[int], object] = lambda _: None, **options: Any) -> Any:
        """Train three epochs and return the model's state. `fault` is called in each step, before the update."""

        def train(ctx: TrainingContext) -> None:
            for _ in ctx.epochs(3):
                for inputs in ctx.batches(loader):
                    with ctx.step():
                        self.update(inputs, lambda: fault(ctx.completed_steps))
                self.scheduler.step()

        TrainingContext(self.state, **options).run(train)
        return self.model.state_dict()


def fail_once_at(*steps: int) -> Callable[[int], None]:
    remaining = set(steps)

    def fault(step: int) -> None:
        if step in remaining:
            remaining.remove(step)
            raise PeerGoneError("a peer died")

    return fault


def assert_identical(actual: Any, expected: Any) -> None:
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


LOADERS: dict[str, Callable[[], Iterable[Tensor]]] = {
    "shuffled": lambda: DataLoader(NoisyData(), 3, shuffle=True),
    "generator": lambda: DataLoader(NoisyData(), 3, shuffle=True, generator=torch.Generator()),
    "stream": lambda: DataLoader(NoisyStream(), 3),
    "list": lambda: list(torch.arange(48.0).view(4, 3, 4).sin()),
    "workers": lambda: DataLoader(NoisyData(), 3, shuffle=True, num_workers=2, persistent_workers=True),
    "stream-workers": lambda: DataLoader(NoisyStream(), 6, num_workers=2),
}


@pytest.mark.usefixtures("reconfigurable")
@pytest.mark.parametrize("kind", ["shuffled", "generator", "stream", "list", *more("workers", "stream-workers")])
def test_failed_steps_leave_no_trace(kind: str) -> None:
    """Step 4 is the first of an epoch, so its rollback also undoes the scheduler step that precedes it."""
    assert_identical(Script().train(LOADERS[kind](), fail_once_at(0, 4, 6)), Script().train(LOADERS[kind]()))


@pytest.mark.usefixtures("reconfigurable")
def test_only_the_last_consumed_batch_is_loaded_again() -> None:
    loaded: list[int] = []
    loader = DataLoader(range(12), 3, collate_fn=lambda indices: loaded.append(indices[0]) or torch.randn(3, 4))
    Script().train(loader, fail_once_at(2))
    assert loaded[:6] == [0, 3, 6, 3, 6, 9]


@pytest.mark.usefixtures("reconfigurable")
def test_failure_between_two_optimizers_is_rolled_back() -> None:
    def run(fault: Callable[[int], object]) -> Any:
        first, second = Script(), Script()
        state = first.state | {f"{name}_2": obj for name, obj in second.state.items()}

        def train(ctx: TrainingContext) -> None:
            for step in range(ctx.completed_steps, 4):
                inputs = torch.randn(3, 4)  # Randomness between steps is replayed too.
                with ctx.step():
                    first.update(inputs)
                    fault(step)
                    second.update(inputs)

        TrainingContext(state).run(train)
        return first.model.state_dict(), second.model.state_dict()

    assert_identical(run(fail_once_at(0, 2)), run(lambda _: None))


@pytest.mark.usefixtures("reconfigurable")
def test_swallowed_peer_failure_still_recovers() -> None:
    script, fault, starts = Script(), fail_once_at(1), []

    def train(ctx: TrainingContext) -> None:
        starts.append(ctx.completed_steps)
        for step in range(ctx.completed_steps, 3):
            with suppress(Exception), ctx.step():
                fault(step)
                script.update()

    TrainingContext(script.state).run(train)
    assert starts == [0, 1]


def test_sigterm_saves_and_next_run_resumes(tmp_path: Path) -> None:
    def make_script() -> Script:
        script = Script()
        script.state["ema"] = copy.deepcopy(script.model)
        return script

    def stop(step: int) -> None:
        if step == 0:
            signal.raise_signal(signal.SIGTERM)

    handler, steps = signal.getsignal(signal.SIGTERM), list[int]()
    with pytest.raises(SystemExit) as stopped:
        make_script().train(LOADERS["shuffled"](), stop, checkpoint_dir=tmp_path)
    assert stopped.value.code == ExitCode.STOPPED and signal.getsignal(signal.SIGTERM) == handler
    context._used_directories.clear()
    resumed = make_script().train(LOADERS["shuffled"](), steps.append, checkpoint_dir=tmp_path)
    assert steps == list(range(1, 12))
    assert_identical(resumed, Script().train(LOADERS["shuffled"]()))


@pytest.mark.more
def test_checkpoints_of_another_run_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Script().train(LOADERS["list"](), checkpoint_dir=tmp_path)
    with pytest.raises(UsageError, match="another TrainingContext has already run"):
        Script().train(LOADERS["list"](), checkpoint_dir=tmp_path)
    context._used_directories.clear()
    other = Script()
    other.state["ema"] = nn.Linear(2, 2)
    with pytest.raises(ForeignCheckpointError, match="ema/bias"):
        other.train(LOADERS["list"](), checkpoint_dir=tmp_path)
    context._used_directories.clear()
    monkeypatch.setattr(sys, "argv", [*sys.argv, "--lr=1"])
    with pytest.raises(RunChangedError, match='resume="Always"'):
        Script().train(LOADERS["list"](), checkpoint_dir=tmp_path)


def train_and_halve(directory: Path, every_steps: int, at_end: Callable[[], object] = lambda: None) -> Tensor:
    """Train two steps as a new process would, then halve a weight and return it."""
    context._used_directories.clear()
    script = Script()
    weight = script.model.state_dict()["0.weight"]

    def train(ctx: TrainingContext) -> None:
        for _ in range(ctx.completed_steps, 2):
            with ctx.step():
                script.update()
        weight.mul_(0.5)
        ctx.engine.checkpointer.wait_for_writes()
        at_end()

    TrainingContext(script.state, checkpoint_dir=directory, checkpoint_every_steps=every_steps).run(train)
    return weight


def read_final_weight(directory: Path) -> Tensor:
    (path,) = directory.rglob("step-00000002/model.safetensors")
    return load_file(path)["0.weight"].clone()


@pytest.mark.parametrize("every_steps", [2, *more(3)])
def test_final_checkpoint_has_changes_after_last_step(tmp_path: Path, every_steps: int) -> None:
    result = train_and_halve(tmp_path, every_steps)
    assert_identical(read_final_weight(tmp_path), result)
    train_and_halve(tmp_path, every_steps)
    assert_identical(read_final_weight(tmp_path), result)  # A rerun does not halve it again.


@pytest.mark.more
def test_crash_before_final_save_repeats_changes_after_last_step(tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        train_and_halve(tmp_path, 2, lambda: 1 / 0)
    periodic = read_final_weight(tmp_path)
    train_and_halve(tmp_path, 2)
    assert_identical(read_final_weight(tmp_path), periodic * 0.5)


@pytest.mark.more
def test_failure_to_replace_periodic_checkpoint_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(StorageError, match="could not be saved"):
        train_and_halve(tmp_path, 2, lambda: monkeypatch.setattr(Saver, "save", lambda *_: []))


def test_total_steps_ends_the_iterators() -> None:
    steps: list[int] = []
    Script().train(LOADERS["list"](), steps.append, total_steps=6)
    assert steps == list(range(6))


def test_final_report_repeats_the_last_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first step is always reported, so nothing is left for the final report to average."""
    reports: list[Progress] = []
    monkeypatch.setattr(Reporter, "report_progress", lambda _, progress, **__: reports.append(progress))
    script = Script()

    def train(ctx: TrainingContext) -> None:
        while ctx.completed_steps < 1:
            with ctx.step():
                script.update()
                ctx.log(0.25)

    TrainingContext(script.state).run(train)
    assert [(report.step, report.loss) for report in reports] == [(1, 0.25), (1, 0.25)]


def test_wrapped_loader_is_reshuffled_in_each_epoch() -> None:
    class ProgressBar:
        def __init__(self, iterable: Iterable[Tensor]) -> None:
            self.iterable = iterable

        def __iter__(self) -> Iterator[Tensor]:
            yield from self.iterable

    sampler = DistributedSampler[Tensor](NoisyData(), num_replicas=1, rank=0)
    epochs: list[int] = []
    Script().train(ProgressBar(DataLoader(NoisyData(), 12, sampler=sampler)), lambda _: epochs.append(sampler.epoch))
    assert epochs == [0, 1, 2]


def test_split_with_its_own_seed_is_accepted() -> None:
    def train(ctx: TrainingContext) -> None:
        torch.rand(1)
        subset, _ = random_split(NoisyData(), [9, 3], torch.Generator().manual_seed(0))
        for _ in ctx.epochs(1):
            assert len(list(ctx.batches(DataLoader(subset, 3)))) == 3

    TrainingContext(Script().state).run(train)


@pytest.mark.usefixtures("reconfigurable")
def test_error_after_an_empty_resumed_epoch_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    script, fault, messages = Script(), fail_once_at(0), list[str]()
    monkeypatch.setattr(context.logger, "error", messages.append)
    has_next_group = iter([True, False])  # The operator does not repeat a recovery that has failed.
    monkeypatch.setattr(RankRuntime, "wait_for_reconfigure", lambda _: next(has_next_group))

    def train(ctx: TrainingContext) -> None:
        for epoch in ctx.epochs(1):
            for inputs in ctx.batches(LOADERS["list"]()):
                with ctx.step():
                    script.update(inputs)
            fault(epoch)
            print(inputs)

    with pytest.raises(NameError):
        TrainingContext(script.state).run(train)
    assert "ran zero times" in messages[0]


@pytest.mark.parametrize(("first_step", "error"), [(1, UsageError), (2, DivergedError)])
def test_divergence_in_the_first_step_is_a_usage_error(
    monkeypatch: pytest.MonkeyPatch, first_step: int, error: type[Exception]
) -> None:
    def check(_: ConsistencyCheck, step: int) -> None:
        if step >= first_step:
            raise DivergedError("replicas differ")

    monkeypatch.setattr(ConsistencyCheck, "check", check)
    with pytest.raises(error):
        Script().train(LOADERS["list"]())


class Unserializable:
    def state_dict(self) -> dict[str, Any]:
        return {"path": Path()}

    def load_state_dict(self, state: dict[str, Any]) -> None: ...


@pytest.mark.parametrize(
    ("state", "message"),
    [
        ({"epoch": 3}, "lacks state_dict"),
        ({"data": DataLoader(NoisyData())}, "Iterate over it with ctx.batches"),
        ({"Model": nn.Linear(1, 1)}, "not a valid name"),
        ({"rank_0": nn.Linear(1, 1)}, "not a valid name"),
        ({"extra": Unserializable()}, "extra.path"),
        ({"model": nn.LazyLinear(1)}, "lazy modules"),
        ({"optimizer": torch.optim.SGD(nn.Linear(1, 1).parameters())}, "Add their module to the state"),
        ({}, "must be a dict of named objects"),
    ],
)
def test_invalid_state_is_refused(state: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        TrainingContext(state)


@pytest.mark.usefixtures("reconfigurable")
@pytest.mark.parametrize("kind", ["map", "stream", *more("stream-workers")])
def test_stateful_loader_continues_after_failures(kind: str) -> None:
    """Step 4 is the first of an epoch, so its rollback returns the loader to the end of the previous one."""

    def run(fault: Callable[[int], object]) -> Any:
        data = NoisyData() if kind == "map" else CountingStream()
        loader = StatefulDataLoader(data, 3, shuffle=kind == "map", num_workers=int(kind == "stream-workers"))
        return Script().train(loader, fault, rank_local={"data": loader})

    assert_identical(run(fail_once_at(1, 4, 6)), run(lambda _: None))


@pytest.mark.usefixtures("reconfigurable")
@pytest.mark.parametrize(("size", "restart"), [(1_000, 3), *more((2_000_000, 2))])
def test_rank_local_state_is_rolled_back_unless_it_is_large(tmp_path: Path, size: int, restart: int) -> None:
    script, totals, fault, starts = Script(), nn.Module(), fail_once_at(3), list[int]()
    totals.register_buffer("steps", torch.zeros(size))

    def train(ctx: TrainingContext) -> None:
        starts.append(ctx.completed_steps)
        for step in range(ctx.completed_steps, 4):
            with ctx.step():
                script.update()
                totals.steps += 1
                fault(step)

    options = {"checkpoint_dir": tmp_path, "checkpoint_every_steps": 2} if restart == 2 else {}
    TrainingContext(script.state, rank_local={"totals": totals}, **options).run(train)
    assert starts == [0, restart] and totals.steps.eq(4).all()


@pytest.mark.usefixtures("reconfigurable")
def test_rank_local_change_after_the_step_is_refused() -> None:
    script, totals = Script(), nn.Module()
    totals.register_buffer("steps", torch.zeros(()))
    train = repeat(after=lambda _: totals.steps.add_(1))
    with pytest.raises(UsageError, match=r"rank_local\['totals'\] changed outside"):
        TrainingContext(script.state, rank_local={"totals": totals}).run(lambda ctx: train(ctx, script))


@pytest.mark.more
def test_final_checkpoint_with_rank_local_state_is_replaced(tmp_path: Path) -> None:
    def run() -> int:
        context._used_directories.clear()
        script, totals = Script(), nn.Module()
        totals.register_buffer("value", torch.zeros(()))

        def train(ctx: TrainingContext) -> None:
            for _ in range(ctx.completed_steps, 2):
                with ctx.step():
                    script.update()
                    totals.value += 1
            totals.value += 10

        options = {"checkpoint_dir": tmp_path, "checkpoint_every_steps": 2}
        TrainingContext(script.state, rank_local={"totals": totals}, **options).run(train)
        (path,) = tmp_path.rglob("step-00000002/rank_0.safetensors")
        return int(load_file(path)["totals.value"])

    assert [run(), run()] == [12, 12]


@pytest.mark.parametrize(
    ("make_loader", "registers", "message"),
    [
        (lambda: StatefulDataLoader(CountingStream(), 3), lambda _: {}, "is not registered"),
        (
            lambda: DataLoader(CountingStream(), 3, num_workers=1),
            lambda loader: {"data": loader.dataset},
            "does not match the consumed batches",
        ),
        (
            lambda: StatefulDataLoader(CountingStream(), 3, num_workers=1, persistent_workers=True),
            lambda loader: {"data": loader},
            "Set persistent_workers=False",
        ),
    ],
)
def test_loader_that_would_lose_its_position_is_refused(make_loader: Any, registers: Any, message: str) -> None:
    loader = make_loader()
    with pytest.raises(UsageError, match=message):
        Script().train(loader, rank_local=registers(loader))


def test_script_keeps_its_group_and_wrapper() -> None:
    script = Script()
    with single_rank_group():
        script.model = script.state["model"] = nn.parallel.DistributedDataParallel(script.model)
        script.train(LOADERS["list"]())
        script.update()
        torch.distributed.barrier()
    expected = Script()
    expected.train(LOADERS["list"]())
    expected.update()
    assert_identical(script.model.module.state_dict(), expected.model.state_dict())


def ignore_position(ctx: TrainingContext, script: Script) -> None:
    print("resuming at", ctx.completed_steps)
    for _ in ctx.epochs(1):
        for inputs in DataLoader(NoisyData(), 3):
            with ctx.step():
                script.update(inputs)


def ignore_step(ctx: TrainingContext, script: Script) -> None:
    with ctx.step():
        script.update()


def ignore_epoch(ctx: TrainingContext, script: Script) -> None:
    ctx.batches(DataLoader(NoisyData()))


def use_foreign_sampler(ctx: TrainingContext, script: Script) -> None:
    for _ in ctx.epochs(1):
        ctx.batches(DataLoader(NoisyData(), sampler=DistributedSampler(NoisyData(), num_replicas=2, rank=0)))


def pass_iterator(ctx: TrainingContext, script: Script) -> None:
    for _ in ctx.epochs(1):
        ctx.batches(iter(DataLoader(NoisyData())))


def split_randomly(ctx: TrainingContext, script: Script) -> None:
    _, subset = random_split(NoisyData(), [3, 9])
    for _ in ctx.epochs(1):
        ctx.batches(DataLoader(subset))


def repeat(
    before: Callable[[Script], object] = lambda _: None, after: Callable[[Script], object] = lambda _: None
) -> Callable[[TrainingContext, Script], None]:
    """Return a train function that runs `before` once at its start and `after` after each step's block."""

    def train(ctx: TrainingContext, script: Script) -> None:
        before(script)
        for _ in range(ctx.completed_steps, 3):
            with ctx.step():
                script.update()
            after(script)

    return train


def use_other_optimizer(ctx: TrainingContext, script: Script) -> None:
    script.optimizer = torch.optim.Adam(script.model.parameters())
    repeat()(ctx, script)


def swallow_error(ctx: TrainingContext, script: Script) -> None:
    with suppress(ValueError), ctx.step():
        raise ValueError("bad batch")


def nest_steps(ctx: TrainingContext, script: Script) -> None:
    with ctx.step(), ctx.step():
        pass


@pytest.mark.parametrize(
    ("train", "message"),
    [
        (ignore_position, "ignores the restored position"),
        (ignore_step, "ignores the restored position"),
        (repeat(after=lambda s: s.optimizer.param_groups[0].update(lr=0.5)), r"state\['optimizer'\] changed outside"),
        (ignore_epoch, "exactly once in each iteration"),
        (use_foreign_sampler, "is for rank 0 of 2"),
        (pass_iterator, "cannot take an iterator"),
        (split_randomly, "another split on each rank"),
        (lambda ctx, _: [*ctx.epochs(2), *ctx.epochs(2)], "was called twice"),
        (repeat(after=lambda s: s.scheduler.step()), r"state\['scheduler'\] .* changed outside"),
        (repeat(after=lambda s: s.model[0].weight.data.mul_(0.5)), "parameters changed outside"),
        (repeat(before=lambda s: s.model[0].reset_parameters()), "parameters changed outside"),
        (repeat(before=lambda s: s.model.register_buffer("new", torch.ones(1))), "changed its name, shape or dtype"),
        (repeat(after=lambda s: s.optimizer.step()), "optimizer.step.. was called outside"),
        (use_other_optimizer, "Adam optimizer updates the model but is not in the state"),
        (swallow_error, "continued after a step failed with ValueError: bad batch"),
        (nest_steps, "cannot be nested"),
        (lambda ctx, _: ctx.ddp(nn.Linear(1, 1)), "belong to no module in the state"),
        (lambda ctx, script: ctx.ddp(script.model, static_graph=True), "static_graph"),
    ],
)
def test_loop_that_would_not_resume_is_refused(train: Callable[[TrainingContext, Script], None], message: str) -> None:
    script = Script()
    with pytest.raises(UsageError, match=message):
        TrainingContext(script.state).run(lambda ctx: train(ctx, script))


def test_unregistered_scheduler_is_refused() -> None:
    script = Script()
    del script.state["scheduler"]
    with pytest.raises(UsageError, match="scheduler that is not in the state"):
        script.train(LOADERS["list"]())


def test_context_is_usable_only_inside_one_run() -> None:
    script, wrappers = Script(), []
    ctx = TrainingContext(script.state)
    with pytest.raises(UsageError, match="only inside the train function"):
        ctx.step()
    ctx.run(lambda ctx: wrappers.append(ctx.ddp(script.model)))
    with pytest.raises(UsageError, match="belongs to an earlier call"):
        wrappers[0](torch.ones(2, 4))
    with pytest.raises(UsageError, match="only once"):
        ctx.run(lambda _: None)


def test_elastic_job_with_rank_local_state_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(contract.RUN, json.dumps({"command": ["python", "train.py"], "elastic": True}))
    with pytest.raises(UsageError, match="Remove spec.elastic"):
        TrainingContext(Script().state, rank_local={"data": StatefulDataLoader(NoisyData())})


def test_recipes_in_the_guide_have_at_most_ten_new_lines() -> None:
    guide = Path(context.__file__).parents[3] / "docs/guides/training-context.md"
    recipes = re.findall(r"```diff\n(.*?)```", guide.read_text(), re.DOTALL)
    assert len(recipes) == 2 and all(len(re.findall(r"^\+", recipe, re.MULTILINE)) <= 10 for recipe in recipes)


@pytest.mark.usefixtures("reconfigurable")
def test_context_after_a_framework_call_falls_back_to_restarts() -> None:
    ctx = TrainingContext({"model": nn.Linear(1, 1)})
    assert ctx._choose_mode("").recovery is RecoveryMode.IN_PROCESS
    ctx._runtime.heartbeat.mark_ended_call()
    assert ctx._choose_mode("").recovery is RecoveryMode.RESTART


def test_load_that_skips_a_buffer_is_refused(tmp_path: Path) -> None:
    loader = DataLoader(NoisyData(), batch_size=4)
    Script().train(loader, checkpoint_dir=tmp_path)
    context._used_directories.clear()
    script = Script()
    script.model[1].register_load_state_dict_post_hook(lambda module, _: module.reset_running_stats())
    with pytest.raises(StateMismatchError, match=r"model\.1\.running_mean"):
        script.train(loader, checkpoint_dir=tmp_path)


def test_fsdp1_is_refused() -> None:
    from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy

    with single_rank_group():
        model = FullyShardedDataParallel(
            nn.Linear(1, 1), sharding_strategy=ShardingStrategy.NO_SHARD, device_id=torch.device("cpu")
        )
        with pytest.raises(UsageError, match="uses FSDP1"):
            TrainingContext({"model": model})


@pytest.mark.parametrize("backend", ["DEEPSPEED", "MEGATRON_LM"])
def test_accelerate_backend_is_refused(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from accelerate import Accelerator, DistributedType

    monkeypatch.setattr(Accelerator, "distributed_type", DistributedType[backend])
    accelerator = Accelerator.__new__(Accelerator)  # The constructor would need the backend's package.
    with pytest.raises(UsageError, match=f"does not support Accelerate with {backend}"):
        TrainingContext({"accelerator": accelerator})

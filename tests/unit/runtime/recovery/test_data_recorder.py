"""`DataRecorder` on one rank. A new recorder with a new loader stands for a replacement."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, WeightedRandomSampler

from disttrain_contract import env
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.rank import training_start
from disttrain_runtime.rank.checks import Check, RecoveryChecks
from disttrain_runtime.recovery.data import states
from disttrain_runtime.recovery.data.attributes import LoadedStates
from disttrain_runtime.recovery.data.digests import BatchDigests
from disttrain_runtime.recovery.data.recorder import DataRecorder, EpochSource, Method

pytestmark = pytest.mark.torch

GROUP: Any = SimpleNamespace(
    rank=0, is_rank_zero=True, all_gather_int=lambda value: [value], all_gather_ints=lambda values: [values]
)


class Samples(Dataset[Any]):
    def __init__(self, load: Callable[[int], Any]) -> None:
        self.load = load

    def __len__(self) -> int:
        return 24

    def __getitem__(self, index: int) -> Any:
        return self.load(index)


class CountedPasses(IterableDataset[int]):
    passes = 0

    def __init__(self) -> None:
        self.order = list(range(24))

    def __iter__(self) -> Iterator[int]:
        self.passes += 1
        random.Random(self.passes).shuffle(self.order)
        yield from self.order


class CachedShard:
    def __init__(self) -> None:
        self.number = -1
        self.shard: Any = None

    def __call__(self, index: int) -> int:
        if self.number != index // 12:
            self.number = index // 12
            self.shard = range(self.number * 12, 24)
        return self.shard[index % 12]


class LazyNoise:
    def __init__(self) -> None:
        self.generator: torch.Generator | None = None
        self.calls = 0

    def __call__(self, index: int) -> Any:
        self.generator = self.generator or torch.Generator().manual_seed(0)
        self.calls += 1
        return index + self.calls * torch.rand((), generator=self.generator)


def make_noisy(kind: Any) -> Samples:
    generator = kind(0)
    return Samples(lambda index: index + generator.random())


def make_hidden_counter() -> Samples:
    counter = itertools.count()
    return Samples(lambda _: (next(counter), 1))


class Rank:
    def __init__(self, dataset: Any) -> None:
        self.checks = Mock(RecoveryChecks, has_restored=False)
        self.recorder = DataRecorder(self.checks)
        self.loader = DataLoader(dataset, 4)

    def train(self, epochs: int) -> tuple[list[Any], list[bytes]]:
        batches = []
        records = []
        for _ in range(epochs):
            self.recorder.start_epoch(self.loader)
            iterator = iter(self.loader)
            for _ in range(6):
                with self.recorder.record_load(iterator) as recorded:
                    batches.append(next(recorded))
                records.append(self.recorder.capture())
        return batches, records

    def resume(self, record: bytes, **options: Any) -> list[Any]:
        self.checks.has_restored = True
        self.recorder.load(record)
        resumed = self.recorder.resume(GROUP, self.loader, EpochSource(partial(iter, self.loader), **options))
        self.recorder.finish_resume()
        return list(resumed.iterator)


DATASETS = {
    "passes": CountedPasses,
    "cache": lambda: Samples(CachedShard()),
    "lazy-generator": lambda: Samples(LazyNoise()),
    "python": partial(make_noisy, random.Random),
    "numpy": partial(make_noisy, np.random.default_rng),
    "numpy-legacy": partial(make_noisy, np.random.RandomState),
}


@pytest.mark.parametrize("kind", DATASETS)
@pytest.mark.parametrize("step", [1, 4, 6, 9])
def test_this_epoch_and_the_next_continue_exactly(kind: str, step: int) -> None:
    survivor = Rank(DATASETS[kind]())
    batches, records = survivor.train(3)
    for rank in (survivor, Rank(DATASETS[kind]())):
        rest = rank.resume(records[step - 1]) + rank.train(1)[0]
        torch.testing.assert_close(rest, batches[step : 12 if step <= 6 else 18], rtol=0, atol=0)
        rank.checks.add_passed.assert_called_once_with(Check.DATA_POSITION)
        rank.checks.add_not_restored.assert_not_called()


class Shift:
    def __init__(self, amount: float) -> None:
        self.amount = amount

    def __call__(self, value: float) -> float:
        return value + self.amount


class Transformed(torch.utils.data.Dataset):
    def __init__(self) -> None:
        self.first = self.transforms = [Shift(100), Shift(1000)]
        self.rows, self.is_negated = np.arange(24.0), False
        self.scale, self.columns = 1, (torch.zeros(24), torch.ones(24))

    def __len__(self) -> int:
        return 24

    def __getitem__(self, index: int) -> tuple[int, float]:
        value = self.scale * self.rows[index] + self.columns[1][index].item()
        return index, sum(transform(value) for transform in self.transforms) * (-1) ** self.is_negated


ASSIGNMENTS = {
    "replaced list": lambda loader: setattr(loader.dataset, "transforms", [Shift(0.5)]),
    "shortened list": lambda loader: loader.dataset.transforms.pop(),
    "array": lambda loader: loader.dataset.rows.fill(7),
    "flag": lambda loader: setattr(loader.dataset, "is_negated", True),
    "number": lambda loader: setattr(loader.dataset, "scale", 3),
    "tensor in a tuple": lambda loader: loader.dataset.columns[1].fill_(5),
    "weights in place": lambda loader: loader.sampler.weights[:20].zero_(),
    "new weights": lambda loader: setattr(loader.sampler, "weights", torch.arange(24.0).double() ** 4),
}


def train_with_assignment(
    assign: Any, assigned_after: int, record: bytes = b"", step: int = 0, *, is_loaded_twice: bool = False
) -> tuple[Any, ...]:
    """Train up to step 24 in epochs of 6, and return the rank, its batches and its records with the random states."""
    rank, batches, records = Rank(Transformed()), [], []
    rank.loader = DataLoader(Transformed(), 4, sampler=WeightedRandomSampler(torch.ones(24), 24))
    iterator: Iterator[Any] = iter(())
    torch.manual_seed(0)
    training_start.has_stepped = False
    if is_loaded_twice:
        rank.recorder.watch(rank.loader)
        rank.recorder.load(record)
        rank.recorder.finish_resume()
    if record:
        rank.recorder.load(record)
        iterator = rank.recorder.resume(GROUP, rank.loader, EpochSource(partial(iter, rank.loader))).iterator
        rank.recorder.finish_resume()
    for done in range(step, 24):
        if done % 6 == 0:
            torch.manual_seed(done)
            rank.recorder.start_epoch(rank.loader)
            iterator = iter(rank.loader)
        with rank.recorder.record_load(iterator) as recorded:
            batches.append(next(recorded))
        training_start.has_stepped = True
        if done + 1 == assigned_after:
            assign(rank.loader)
        records.append(rank.recorder.capture())
    return rank, batches, records


@pytest.mark.parametrize("kind", ASSIGNMENTS)
@pytest.mark.parametrize(("assigned_after", "step"), [(6, 7), (6, 16), (8, 11), (9, 9), (9, 10)])
def test_assignments_survive_two_recoveries(kind: str, assigned_after: int, step: int) -> None:
    original, batches, records = train_with_assignment(ASSIGNMENTS[kind], assigned_after)
    record = records[step - 1]
    for start in (step, step + 4):
        rank, rest, later = train_with_assignment(None, 0, record, start)
        torch.testing.assert_close(rest, batches[start:], rtol=0, atol=0)
        rank.checks.add_not_restored.assert_not_called()
        assert len(rank.loader.dataset.first) == len(original.loader.dataset.first), "an alias sees the same changes"
        record = later[3]


@pytest.mark.parametrize("kind", ASSIGNMENTS)
def test_epoch_starts_with_the_set_up_after_a_second_load(kind: str) -> None:
    """`protect` restores the latest assignments at once, and the position only when the script begins the pass."""
    _, batches, records = train_with_assignment(ASSIGNMENTS[kind], 8)
    rank, rest, _ = train_with_assignment(None, 0, records[10], 11, is_loaded_twice=True)
    torch.testing.assert_close(rest, batches[11:], rtol=0, atol=0)
    rank.checks.add_not_restored.assert_not_called()


REPEATED_ASSIGNMENTS = {
    "list": lambda loader, step: setattr(loader.dataset, "transforms", [Shift(step)]),
    "item": lambda loader, step: loader.dataset.transforms.__setitem__(0, Shift(step)),
    "tensor": lambda loader, step: setattr(loader.dataset, "columns", (None, torch.full((24,), step))),
}


@pytest.mark.parametrize("kind", REPEATED_ASSIGNMENTS)
@pytest.mark.parametrize("steps", [1, 2, 4])
def test_latest_of_several_assignments_is_restored(monkeypatch: Any, kind: str, steps: int) -> None:
    """A new value often gets the address of an earlier one."""
    monkeypatch.setattr(training_start, "has_stepped", True)
    rank = Rank(Transformed())
    rank.train(1)
    REPEATED_ASSIGNMENTS[kind](rank.loader, 50)
    rank.recorder.start_epoch(rank.loader)
    iterator = iter(rank.loader)
    for step in range(steps):
        with rank.recorder.record_load(iterator) as recorded:
            next(recorded)
        REPEATED_ASSIGNMENTS[kind](rank.loader, step)

    rest = (other := Rank(Transformed())).resume(rank.recorder.capture())

    torch.testing.assert_close(rest, list(iterator))
    other.checks.add_not_restored.assert_not_called()


@pytest.mark.parametrize("is_training", [True, False])
@pytest.mark.parametrize(("name", "value"), [("is_negated", True), ("scale", 3)])
def test_new_loader_knows_what_training_has_assigned_to_its_dataset(monkeypatch, is_training, name, value):
    monkeypatch.setattr(training_start, "has_stepped", is_training)
    Rank(dataset := Transformed()).train(1)
    setattr(dataset, name, value)
    Rank(other := Transformed()).resume(Rank(dataset).train(1)[1][2])
    assert (getattr(other, name) == value) == is_training


@pytest.mark.parametrize(("job", "expected"), [("first job", "hunter2"), ("later job", "its own")])
def test_password_that_training_assigns_to_a_dataset_is_encrypted(monkeypatch, job, expected):
    monkeypatch.setattr(training_start, "has_stepped", True)
    monkeypatch.setenv(env.JOB_SECRET, "first job")
    dataset, other = Transformed(), Transformed()
    dataset.auth = other.auth = ("user", "its own")
    Rank(dataset).train(1)
    dataset.auth = ("user", "hunter2")
    record = Rank(dataset).train(1)[1][2]
    monkeypatch.setenv(env.JOB_SECRET, job)
    Rank(other).resume(record)
    assert other.auth == ("user", expected)


@pytest.mark.parametrize("kind", ASSIGNMENTS)
@pytest.mark.parametrize("step", [9, 16])
def test_assignments_survive_a_recovery_and_a_resize(kind: str, step: int) -> None:
    records = train_with_assignment(ASSIGNMENTS[kind], 8)[2]
    original, _, later = train_with_assignment(None, 0, records[step - 1], step)
    rank = Rank(Transformed())
    rank.loader = DataLoader(Transformed(), 8, sampler=WeightedRandomSampler(torch.ones(24), 24))

    rank.recorder.move_to(1, assigned=later[0])
    rank.recorder.resume(GROUP, rank.loader, EpochSource(partial(iter, rank.loader)))
    rank.recorder.finish_resume()

    assert rank.loader.dataset[5] == original.loader.dataset[5]
    assert torch.equal(rank.loader.sampler.weights, original.loader.sampler.weights)
    rank.checks.add_not_restored.assert_not_called()


def test_share_of_one_rank_is_named_and_left_alone_after_a_resize() -> None:
    record = train_with_assignment(ASSIGNMENTS["array"], 6)[2][9]
    rank = Rank(Transformed())
    rank.loader.dataset.rows = np.arange(48.0)

    rank.recorder.inherit(rank.loader, record, rank.checks)

    assert rank.loader.dataset.rows.tolist() == [*range(48)]
    lost = "what training has assigned to the loader's dataset.rows, which may depend on the number of ranks"
    rank.checks.add_not_restored.assert_called_once_with(lost, kind="chosen")


def cycle_shorter(loaders: list[Any]) -> Iterator[Any]:
    """Combine loaders as Lightning does."""
    iterators = list(map(iter, loaders))
    for batch in iterators[0]:
        others = []
        for index in range(1, len(loaders)):
            if (other := next(iterators[index], None)) is None:
                iterators[index] = iter(loaders[index])
                other = next(iterators[index])
            others.append(other)
        yield batch, *others


def train_on_three_loaders(record: bytes = b"", rng: Any = None) -> tuple[list[Any], list[Any]]:
    recorder, batches, positions = DataRecorder(checks := Mock(RecoveryChecks, has_restored=False)), [], []
    loaders = [DataLoader(range(size), 2, shuffle=True) for size in (90, 44, 4)]
    if record:
        recorder.load(record)
        iterator = recorder.resume(GROUP, loaders, EpochSource(partial(cycle_shorter, loaders))).iterator
        recorder.finish_resume()
        torch.set_rng_state(rng)
    else:
        recorder.start_epoch(loaders)
        iterator = cycle_shorter(loaders)
    while recorder.batches < 45:
        with recorder.record_load(iterator) as recorded:
            batches.append(next(recorded))
        torch.rand(())
        positions.append((recorder.capture(), torch.get_rng_state()))
    checks.add_not_restored.assert_not_called()
    return batches, positions


@pytest.mark.parametrize("step", [2, 23, 24, 30])
def test_loader_that_starts_again_within_an_epoch_keeps_its_order(step: int) -> None:
    torch.manual_seed(0)
    batches, positions = train_on_three_loaders()
    position = positions[step - 1]
    for start in (step, step + 5):
        rest, later = train_on_three_loaders(*position)
        torch.testing.assert_close(rest, batches[start:])
        position = later[4]


class OpenShard(Dataset[float]):
    """The first load changes nothing, because the constructor has opened its shard. A shard is too large to copy."""

    def __init__(self) -> None:
        self.open(0)

    def open(self, number: int) -> None:
        self.number, self.rows = number, torch.arange(12.0).add(12 * number).expand(400_000, 12)

    def __len__(self) -> int:
        return 24

    def __getitem__(self, index: int) -> float:
        if index // 12 != self.number:
            self.open(index // 12)
        return float(self.rows[0, index % 12])


def test_shard_that_a_later_load_opens_is_no_assignment(monkeypatch: Any) -> None:
    monkeypatch.setattr(training_start, "has_stepped", True)
    batches, records = Rank(OpenShard()).train(2)
    torch.testing.assert_close((rank := Rank(OpenShard())).resume(records[6]), batches[7:])
    rank.checks.add_not_restored.assert_not_called()
    # In this process, only the loads of a recovery open a shard.
    (rank := Rank(OpenShard())).resume(records[5], methods=[Method.READ])
    record = rank.train(1)[1][0]
    (rank := Rank(OpenShard())).resume(record)
    rank.checks.add_not_restored.assert_not_called()


def test_assigned_function_is_named() -> None:
    records = train_with_assignment(lambda loader: setattr(loader.dataset, "transforms", [lambda x: x]), 6)[2]
    lost = train_with_assignment(None, 0, records[9], 10)[0].checks.add_not_restored
    lost.assert_called_with("what training has assigned to the loader's dataset.transforms")


def test_wrong_method_is_followed_by_a_replay() -> None:
    rank = Rank(CountedPasses())
    batches, records = rank.train(1)
    torch.testing.assert_close(rank.resume(records[2], custom=(2, partial(iter, rank.loader))), batches[3:])


def test_augmentation_is_not_a_wrong_position() -> None:
    rank = Rank(Samples(lambda index: {"id": index, "image": random.SystemRandom().random()}))
    rank.resume(rank.train(1)[1][3])
    rank.checks.add_passed.assert_called_once_with(Check.DATA_POSITION)
    rank.checks.add_not_restored.assert_called_once_with("the random augmentation of batch['image']", kind="random")


@pytest.mark.parametrize("done", [1, 4])
def test_other_labels_are_not_augmentation(done: int) -> None:
    def create(offset: int) -> Rank:
        return Rank(Samples(lambda index: {"id": index, "label": index + offset}))

    (rank := create(1)).resume(create(0).train(1)[1][done])
    rank.checks.add_not_restored.assert_not_called()  # That would let the repeated steps differ.
    rank.checks.add_unchecked.assert_called_with("the data in batch['label'], which differs when it is loaded again")


@pytest.mark.parametrize("done", [0, 1, 4])
def test_noise_in_all_fields_is_not_a_wrong_position(done: int) -> None:
    def create() -> Rank:
        return Rank(Samples(lambda index: index + random.SystemRandom().random()))

    (rank := create()).resume(create().train(1)[1][done])
    rank.checks.add_not_restored.assert_called_once_with("the random augmentation of batch", kind="random")


@pytest.mark.parametrize("done", [0, 1, 4])
def test_changed_samples_are_not_taken_for_noise(done: int) -> None:
    """There is nothing to skip before the first two batches of an epoch, so only one method can load them."""
    rank = Rank(Samples(lambda index: index / 2))
    rank.resume(Rank(Samples(float)).train(1)[1][done])
    assert "the data position" in rank.checks.add_not_restored.call_args[0][0]


@pytest.mark.parametrize("done", [0, 4])
def test_other_labels_are_not_hidden_by_noisy_images(done: int) -> None:
    def create(first: int) -> Rank:
        return Rank(Samples(lambda index: (random.SystemRandom().random(), first + index)))

    (rank := create(100)).resume(create(0).train(1)[1][done])
    assert "the data position" in rank.checks.add_not_restored.call_args[0][0]


def test_pass_that_cannot_be_reopened_is_loaded_once() -> None:
    def create() -> Rank:
        return Rank(Samples(lambda index: index + random.SystemRandom().random() / 2))

    rank = create()
    running = iter(rank.loader)
    rest = rank.resume(create().train(1)[1][1], methods=[Method.CUSTOM], custom=(0, lambda: running), can_reopen=False)
    assert [int(batch[0]) for batch in rest] == [8, 12, 16, 20]


def test_wrong_position_restarts_a_survivor_and_is_then_reported() -> None:
    survivor = Rank(make_hidden_counter())
    record = survivor.train(2)[1][8]
    with pytest.raises(RecoveryError, match="does not yield batch 3"):
        survivor.resume(record)
    restarted = Rank(make_hidden_counter())
    assert len(restarted.resume(record)) == 3
    restarted.checks.add_passed.assert_not_called()
    assert "the data position" in restarted.checks.add_not_restored.call_args[0][0]


def test_loader_forgets_only_what_is_not_part_of_its_state() -> None:
    class Loader:
        def __init__(self) -> None:
            vars(self).update(pending=None, is_resuming=False, weights=None)

        def state_dict(self) -> dict[str, Any]:
            return {"weights": vars(self)["weights"]}

        def load_state_dict(self, state: dict[str, Any]) -> None:
            vars(self).update(pending=state, is_resuming=True, weights=state["weights"])

    loader = Loader()
    states = LoadedStates()
    states.load(loader, {"weights": {"web": 2}})
    states.forget(keep_position=True)
    assert vars(loader) == {"pending": None, "is_resuming": False, "weights": {"web": 2}}


def test_digests_ignore_the_layout_and_later_changes() -> None:
    image = torch.rand(300, 200).t()
    copy = image.contiguous()
    digests = BatchDigests({"image": copy})
    copy.zero_()
    assert digests.read() == BatchDigests({"image": image}).read() != BatchDigests({"image": copy}).read()


def test_unreadable_batch_has_no_digests() -> None:
    class Lazy(dict[str, Any]):
        def __getitem__(self, key: str) -> Any:
            raise OSError("the file is closed")

    assert BatchDigests([torch.ones(2), Lazy(image=None)]).read() == {}


def test_dataset_may_replace_its_paths_with_arrays() -> None:
    class Cache:
        def __init__(self) -> None:
            self.items: list[Any] = [f"{index}.npy" for index in range(24)]

        def __call__(self, index: int) -> Any:
            if index >= 20:  # By then, the recorder has found the list.
                self.items[index] = np.full(2, index)
            return index

    batches, _ = Rank(Samples(Cache())).train(2)

    assert torch.cat(batches).tolist() == [*range(24)] * 2


class Window(IterableDataset):
    """Each pass takes 24 samples from an endless stream, whose position is the whole state."""

    def __init__(self, limit: Any) -> None:
        self.limit, self.state = limit, {"position": 0}

    def read(self) -> Iterator[int]:
        while True:
            self.state["position"] += 1
            yield self.state["position"]

    def __iter__(self) -> Iterator[int]:
        return self.limit(self.read())

    def state_dict(self) -> dict[str, int]:
        return dict(self.state)

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.state = dict(state)


def limit_by_range(stream):
    for _ in range(24):
        yield next(stream)


def limit_by_counter(stream):
    for count, sample in enumerate(stream, 1):
        yield sample
        if count >= 24:
            return


def limit_by_countdown(stream, remaining=24):
    while remaining:
        remaining -= 1
        yield next(stream)


def limit_by_budget(stream, budget=72):
    while budget > 0:
        yield next(stream)
        budget = budget - len("abc")


def limit_by_position(stream):
    """Its count is no state, and its end follows from the position."""
    for count, sample in enumerate(stream):
        if count % 1000 == 999:
            print(count)
        yield sample
        if not sample % 24:
            return


LIMITS = {
    "islice": lambda stream: itertools.islice(stream, 24),
    "inner islice": lambda stream: (sample for sample in map(abs, itertools.islice(stream, 24))),
    "zip": lambda stream: (sample for _, sample in zip(range(24), stream, strict=False)),
    "range": limit_by_range,
    "counter": limit_by_counter,
    "countdown": limit_by_countdown,
    "budget": limit_by_budget,
    "position": limit_by_position,
}


@pytest.mark.parametrize("kind", LIMITS)
@pytest.mark.parametrize("step", [3, 11])
def test_epoch_of_a_limited_stream_keeps_its_length(kind: str, step: int, monkeypatch: Any) -> None:
    monkeypatch.setattr(states, "_SECONDS_PER_BATCH", 60)
    batches, records = Rank(Window(LIMITS[kind])).train(2)
    rank, on_batch = Rank(Window(LIMITS[kind])), Mock()

    rest = rank.resume(records[step - 1], on_batch=on_batch)

    torch.testing.assert_close(rest, batches[step : 6 if step <= 6 else 12])
    rank.checks.add_not_restored.assert_not_called()
    assert (on_batch.call_count == 2) == (kind == "position"), "only a lost count makes it read the epoch again"

"""Resumable iteration over epochs and batches, behind `TrainingContext.epochs` and `TrainingContext.batches`.

The position is an epoch and a number of batches. It is the same on all ranks, so it is rolled back, transferred and
saved like any other replicated state. Shuffling and augmentation are seeded from the position, so that a rank which
starts in the middle of an epoch gets the same batches as one that ran through it. A loader that is registered with the
context, such as a `StatefulDataLoader`, knows its own position within the epoch. Either way, the last batch
is loaded again after a recovery, and `DataRecorder` compares it with the original.
"""

from __future__ import annotations

import base64
import copy
import itertools
import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)
from typing_extensions import override

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import pack_state, unpack_state
from disttrain_runtime.errors import TaskError, UsageError
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.accelerator import (
    deals_batches_in_turns,
    get_base_loader,
    is_dispatcher,
    is_prepared_loader,
    replace_base_loader,
)
from disttrain_runtime.recovery.data.attributes import LoadedStates
from disttrain_runtime.recovery.data.recorder import DataRecorder, ResumeMethod, find_length, order_methods
from disttrain_runtime.recovery.engine import RecoveryEngine
from disttrain_runtime.recovery.rank_local import MAX_TABLE_BYTES, get_state
from disttrain_runtime.recovery.rank_state import from_bytes, join_parts, split_parts, to_bytes
from disttrain_runtime.recovery.rng import RngStream, derive_key, reseed
from disttrain_runtime.torch_compat.data import LOADER_ITERATOR, get_index_sampler

logger = logging.getLogger(__name__)
T = TypeVar("T")

_UNSHARDED_RANDOM_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
"""Samplers that draw from the whole dataset, and would give all ranks the same batches if they had the same seed."""
_SAVED_FIELDS = ("seed", "epoch", "batches", "batch_size", "world_size", "final_step", "records")
_MIN_RECOGNIZABLE_SPLIT = 8
"""Fewer indices could match a random permutation by chance."""


@dataclass
class DataPosition:
    """How far training has come in its data.

    Attributes:
        seed: The seed from which all per-step and per-batch seeds derive. Rank zero's initial value is used.
        epoch: The current epoch, counted from 0.
        batches: How many batches of this epoch each rank has consumed.
        batch_size: The size of those batches on one rank, or 0 if it is not known.
        world_size: The number of ranks that consumed them.
        final_step: The step after which the train function last returned, or -1. It marks a final checkpoint.
        records: What `RankRecords` has gathered from each rank, in Base64.
        is_observed: Whether the current call of the train function has used the restored position. Not saved.
        awaits_batches: Whether `epochs` has started an epoch for which `batches` was not called yet. Not saved.
        last_batch_epoch: The epoch of the latest batch, for progress reports. Not saved.
    """

    seed: int
    epoch: int = 0
    batches: int = 0
    batch_size: int = 0
    world_size: int = 0
    final_step: int = -1
    records: list[str] = field(default_factory=list)
    is_observed: bool = False
    awaits_batches: bool = False
    last_batch_epoch: int | None = None

    def state_dict(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in _SAVED_FIELDS}

    def load_state_dict(self, state: Mapping[str, Any], /) -> None:
        for name in _SAVED_FIELDS:
            setattr(self, name, state[name])


class RankRecords:
    """Keeps the record of each rank's latest batches in the `DataPosition`, so that any rank can restore it.

    Attributes:
        recorder: This rank's recorder.
        states: Loads the states of the registered loaders.
        epoch: The epoch that is being recorded, or None before the first batch in this process group.
        loader_states: The packed states of the registered loaders before the latest batch, unless they are too large.
    """

    recorder: DataRecorder

    def __init__(self, position: DataPosition, checks: RecoveryChecks, excluded: Sequence[object]) -> None:
        self._position = position
        self._checks = checks
        self._excluded = excluded
        self._layout: tuple[int, int] | None = None
        self._is_captured = False
        self._changes_after_update = False
        self.states = LoadedStates()
        self.epoch: int | None = None
        self.loader_states = b""

    def join(self, group: Group) -> None:
        """Start in a new process group."""
        if self._layout != (group.rank, group.world_size):  # The samplers of another rank have other settings.
            self._layout = (group.rank, group.world_size)
            self.recorder = DataRecorder(self._checks, records_rng=False, excluded=self._excluded)
        self._group = group
        self._is_captured = False
        self.epoch = None
        self.loader_states = b""
        self.recorder.load(b"")

    def begin_load(self) -> None:
        """Record the state before a batch."""
        if self._is_captured and self.recorder.batches and self.recorder.has_changed():
            self._changes_after_update = True
        self._is_captured = False
        self.recorder.begin_load()

    def pack_states(self, stateful: Sequence[Any]) -> bytes:
        """Return the current value for `loader_states`."""
        if not stateful:
            return b""
        try:
            packed = pack_state({"data": list(map(get_state, stateful))}, MAX_TABLE_BYTES // self._group.world_size)
        except TaskError as error:
            raise UsageError(f"rank_local: {error}") from None
        return b"" if packed is None else to_bytes(packed)

    def exchange(self) -> None:
        """Gather the records before an update, after which this rank cannot return to earlier ones. Collective."""
        if self.epoch is None:
            if self._checks.is_pending:
                self._checks.add_unchecked("the data position (the loop does not use ctx.batches())")
            return
        header = json.dumps([self.epoch, self._changes_after_update]).encode()
        rows = self._group.all_gather_bytes(join_parts(header, self.recorder.capture(), self.loader_states), "data")
        self._position.records = [base64.b64encode(row).decode() for row in rows]
        self._is_captured = True

    def load(self, *, needs_states: bool) -> bool:
        """Give the recorder this rank's restored record. Return False, on all ranks, if one of them has none."""
        rows = [split_parts(base64.b64decode(record)) for record in self._position.records]
        if not rows or (needs_states and not all(states for _, _, states in rows)):
            return False
        header, record, self.loader_states = rows[self._group.rank]
        epoch, self._changes_after_update = json.loads(header)
        if epoch != self._position.epoch:
            return False
        if self._changes_after_update:
            self._checks.add_unchecked("the attributes of the dataset that change between an update and the next batch")
        self.recorder.load(record)
        return True


class DataIterator:
    """Advances a `DataPosition` during one call of the train function.

    Attributes:
        has_only_replayed: Whether this call has passed through the end of an epoch without getting any batch yet.
    """

    def __init__(
        self,
        position: DataPosition,
        engine: RecoveryEngine,
        records: RankRecords,
        before_fetch: Callable[[], None],
        after_epoch: Callable[[], None],
        registered_loaders: Sequence[object] = (),
    ) -> None:
        self._position = position
        self._engine = engine
        self._registered = registered_loaders
        self._before_fetch = before_fetch
        self._after_epoch = after_epoch
        self._rank = engine.group.rank
        self._world_size = engine.group.world_size
        self._records = records
        position.awaits_batches = False
        self._resumable: _ResumableLoader | None = None
        self._setup_seed = torch.initial_seed()
        self._has_epoch_loop = self._has_yielded = self.has_only_replayed = False

    def iterate_epochs(self, count: int) -> Iterator[int]:
        """Return an iterator over the remaining epochs below `count`."""
        if self._has_epoch_loop:
            raise UsageError(
                "ctx.epochs() was called twice, but there is only one epoch counter, so the second loop would skip "
                "epochs. Use one loop for all phases of training, and choose the phase from the epoch"
            )
        self._has_epoch_loop = True
        return self._generate_epochs(count)

    def _generate_epochs(self, count: int) -> Iterator[int]:
        position = self._position
        while position.epoch < count and not self._engine.is_complete:
            self._position.awaits_batches = True
            yield position.epoch
            self._position.awaits_batches = False
            if not self._engine.is_complete:
                position.epoch = position.epoch + 1
                position.batches = 0

    def iterate_batches(self, loader: Iterable[T]) -> Iterator[T]:
        """Return an iterator over the remaining batches of the current epoch."""
        if not self._position.awaits_batches:
            raise UsageError(
                "ctx.batches() must be called exactly once in each iteration of `for epoch in ctx.epochs(n):`. "
                "Iterate over evaluation data directly"
            )
        if isinstance(loader, Iterator) or not getattr(loader, "in_order", True):
            raise UsageError(
                "ctx.batches() needs an iterable that yields the same batches when it is iterated again, so it cannot "
                "take an iterator or a DataLoader with in_order=False. Pass the DataLoader itself, with in_order=True"
            )
        if not self._has_yielded and _is_split_with_seed(getattr(_unwrap(loader), "dataset", None), self._setup_seed):
            raise UsageError(
                "random_split() was called inside the train function, where it gives another split on each rank and "
                "after each recovery. Pass it generator=torch.Generator().manual_seed(0)"
            )
        self._position.awaits_batches = False
        self._position.is_observed = True
        sampler = _find_sampler(loader)
        self._adapt_to_group(loader, sampler)
        return self._generate_batches(loader, sampler, self._resumes_itself(loader, sampler))

    def _resumes_itself(self, loader: object, sampler: object) -> bool:
        """Return whether the loader continues from its restored state, so that no batch must be skipped."""

        def is_registered(*parts: object) -> bool:
            return any(part is known for part in parts for known in self._registered)

        inner = _unwrap(loader)
        if is_prepared_loader(inner):
            if getattr(inner, "use_stateful_dataloader", False):
                raise UsageError(
                    "a loader with Accelerate's use_stateful_dataloader does not restore its shuffling. Remove that "
                    "option, because ctx.batches() keeps the position itself"
                )
            return False
        if is_registered(getattr(inner, "dataset", None), sampler) and not is_registered(inner):
            if getattr(inner, "num_workers", 0):
                raise UsageError(
                    "the state of a dataset or sampler does not match the consumed batches if its loader has workers. "
                    "Use torchdata's StatefulDataLoader, and pass the loader in rank_local"
                )
            return True
        if is_registered(loader, *getattr(loader, "__dict__", {}).values()):
            if getattr(inner, "persistent_workers", False):
                raise UsageError(
                    "persistent workers do not see set_epoch(), but the new workers after a recovery would, so the "
                    "data could differ. Set persistent_workers=False"
                )
            return True
        if isinstance(inner, DataLoader) and hasattr(inner, "load_state_dict"):
            raise UsageError(
                f"the {type(inner).__name__} is not registered, so its position would not be restored. Create it "
                'before the context, and pass rank_local={"data": loader}'
            )
        return False

    def check_step_count(self) -> None:
        """Record whether an epoch has lacked batches. The loop itself decides how many epochs there are."""
        if self._records.epoch is not None:
            self._records.recorder.check_step_count(self._engine.step, None)

    def _generate_batches(self, loader: Iterable[T], sampler: object, resumes_itself: bool) -> Iterator[T]:
        position = self._position
        records = self._records
        recorder = records.recorder
        epoch = position.epoch
        seed = derive_key(position.seed, epoch)
        stateful = self._list_stateful_parts(loader, sampler) if resumes_itself else []
        self._before_fetch()
        if position.batches:
            iterator = self._resume_epoch(loader, stateful)
        else:
            records.states.forget(stateful, keep_position=True)
            recorder.start_epoch(loader)
            iterator = self._open(loader, 0, resumes_itself=resumes_itself)
        records.epoch = epoch
        while not self._engine.is_complete:
            states = records.pack_states(stateful)
            records.begin_load()
            try:
                batch = next(iterator)
            except StopIteration:
                recorder.end_data(epoch, find_length(loader))
                break
            recorder.end_load(batch)
            records.loader_states = states
            if recorder.batches > position.batches:
                position.batches = recorder.batches
                position.last_batch_epoch = epoch
                if self._resumable is not None:  # Other ranks are assumed to have a batch of the same size.
                    samples = self._resumable.count_samples(position.batches - 1)
                    self._engine.progress.add_samples(samples * self._world_size)
                # What loading drew from the generators depends on where the iteration started.
                reseed(seed, RngStream.AFTER_BATCH, position.batches, self._rank)
                self._has_yielded = True
                self.has_only_replayed = False
                yield batch
            self._before_fetch()
        reseed(seed, RngStream.AFTER_BATCH, 0, self._rank)
        self.has_only_replayed = position.batches > 0 and not self._has_yielded
        self._after_epoch()

    def _list_stateful_parts(self, loader: object, sampler: object) -> list[object]:
        parts = [loader, *getattr(loader, "__dict__", {}).values(), getattr(_unwrap(loader), "dataset", None), sampler]
        return [known for known in self._registered if any(part is known for part in parts)]

    def _resume_epoch(self, loader: Iterable[T], stateful: Sequence[object]) -> Iterator[T]:
        """Return an iterator that continues after the recorded batch. Collective."""
        records = self._records
        recorder = records.recorder
        if not records.load(needs_states=bool(stateful)):
            if stateful:  # They have the state after the last batch, which cannot be verified.
                recorder.start_epoch(loader, self._position.batches)
                return self._open(loader, recorder.batches, resumes_itself=True)
            recorder.move_to(self._position.batches)

        def open_at(first: int, states: Sequence[Any] = ()) -> Iterator[T]:
            records.states.forget(stateful, keep_position=False)
            for part, state in zip(stateful, states, strict=False):
                records.states.load(part, state)
            return self._open(loader, first, resumes_itself=bool(stateful))

        first = recorder.count_skippable_batches(reads_ahead=is_prepared_loader(loader))
        methods = [ResumeMethod(0, partial(open_at, 0))]
        if stateful:
            states = unpack_state(from_bytes(records.loader_states))["data"]
            methods = order_methods(ResumeMethod(first, partial(open_at, first, states)), methods[0], stateful)
        elif first and _can_skip_batches(_get_plain_loader(loader)):
            methods.insert(0, ResumeMethod(first, partial(open_at, first)))
        resumed = recorder.resume(
            self._engine.group, loader, methods, on_batch=self._before_fetch, is_dispatched=is_dispatcher(loader)
        )
        recorder.finish_resume()
        return resumed.iterator

    def _open(self, loader: Iterable[T], first: int, *, resumes_itself: bool) -> Iterator[T]:
        """Start the epoch at batch `first`, which must be 0 unless the loader resumes itself or can skip batches."""
        seed = derive_key(self._position.seed, self._position.epoch)
        self._seed_epoch(loader, _find_sampler(loader), seed)
        plain = _get_plain_loader(loader)
        if resumes_itself or not _can_skip_batches(plain):
            self._resumable = None
            return _seed_batches(iter(loader), seed, first, self._rank)
        assert isinstance(plain, DataLoader)
        if self._resumable is None or self._resumable.original is not plain:
            self._resumable = _ResumableLoader(plain)
        self._resumable.start_epoch(seed, self._rank, first)
        return iter(self._resumable.loader if plain is loader else replace_base_loader(loader, self._resumable.loader))

    def _seed_epoch(self, loader: object, sampler: object, seed: int) -> None:
        inner = _unwrap(loader)
        for part in (loader, inner, sampler, getattr(inner, "batch_sampler", None), getattr(inner, "dataset", None)):
            if callable(set_epoch := getattr(part, "set_epoch", None)):
                set_epoch(self._position.epoch)
        # torchdata has a RandomSampler of its own.
        is_unsharded = isinstance(sampler, _UNSHARDED_RANDOM_SAMPLERS) or type(sampler).__name__ == "RandomSampler"
        rank = self._rank if is_unsharded else 0
        reseed(seed, RngStream.ORDER, 0, rank)
        # Accelerate shuffles with the same generator on all ranks, and then gives each rank its share.
        for part, name in ((inner, "generator"), (sampler, "generator"), (inner, "synchronized_generator")):
            if callable(manual_seed := getattr(getattr(part, name, None), "manual_seed", None)):
                manual_seed(derive_key(seed, RngStream.ORDER, 1, rank))

    def _adapt_to_group(self, loader: object, sampler: object) -> None:
        """Check that the sampler belongs to this group, and convert the position if the global batch has changed."""
        position = self._position
        is_distributed = isinstance(sampler, DistributedSampler) or deals_batches_in_turns(loader)
        if isinstance(sampler, DistributedSampler) and (sampler.rank, sampler.num_replicas) != (
            self._rank,
            self._world_size,
        ):
            raise UsageError(
                f"the DistributedSampler is for rank {sampler.rank} of {sampler.num_replicas}, but this is rank "
                f"{self._rank} of {self._world_size}. Create it inside the train function, without these arguments"
            )
        batch_size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None) or 0
        if position.batches and (position.batch_size, position.world_size) != (batch_size, self._world_size):
            if self._registered or not (is_distributed and batch_size and position.batch_size):
                raise UsageError(
                    f"the number of ranks or the batch size changed in the middle of epoch {position.epoch}, and "
                    f"only a DataLoader with a DistributedSampler can resume from that. Use {position.world_size} "
                    "ranks and the previous batch size"
                )
            # The sampler deals out one permutation in turns, so the consumed samples are a prefix of it.
            consumed = position.batches * position.batch_size * position.world_size
            position.batches, repeated = divmod(consumed, batch_size * self._world_size)
            position.records = []
            if repeated and self._rank == 0:
                logger.info("the global batch size changed, so up to %d samples of this epoch are repeated", repeated)
        position.batch_size = batch_size
        position.world_size = self._world_size


def _seed_batches(iterator: Iterator[T], seed: int, first: int, rank: int) -> Iterator[T]:
    with suppress(StopIteration):
        for index in itertools.count(first):
            reseed(seed, RngStream.DATA, index, rank)
            yield next(iterator)


def _get_plain_loader(loader: object) -> object:
    base = get_base_loader(loader)
    return loader if base is None else base


def _unwrap(loader: object) -> object:
    """Return the DataLoader inside a wrapper such as a progress bar or a prefetcher, or else `loader` itself."""
    inner = [value for value in getattr(loader, "__dict__", {}).values() if isinstance(value, DataLoader)]
    return inner[0] if len(inner) == 1 and not isinstance(loader, DataLoader) else loader


def _is_split_with_seed(dataset: object, seed: int) -> bool:
    """Return whether `random_split` made `dataset` with the first draw after torch's generator got `seed`."""
    if not isinstance(dataset, Subset) or not isinstance(dataset.dataset, Sized):
        return False
    generator = torch.Generator().manual_seed(seed)
    indices = dataset.indices
    is_generator_unused = torch.equal(generator.get_state(), torch.get_rng_state())
    if is_generator_unused or not isinstance(indices, list) or len(indices) < _MIN_RECOGNIZABLE_SPLIT:
        return False
    order = torch.randperm(len(dataset.dataset), generator=generator).tolist()
    start = order.index(indices[0]) if indices[0] in order else 0
    return order[start : start + len(indices)] == indices


def _find_sampler(loader: object) -> object:
    loader = _unwrap(loader)
    return getattr(getattr(loader, "batch_sampler", None), "sampler", getattr(loader, "sampler", None))


def _can_skip_batches(loader: object) -> bool:
    """Return whether the loader is an ordinary DataLoader whose batches can be listed without loading them."""
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        return False
    if isinstance(loader.dataset, IterableDataset):
        if loader.persistent_workers:
            raise UsageError(
                "persistent workers carry the state of an IterableDataset from one epoch to the next, so "
                "ctx.batches() cannot replay an epoch. Set persistent_workers=False"
            )
        return False
    return isinstance(get_index_sampler(loader), Sized) and isinstance(_find_sampler(loader), Sized)


class _ResumableLoader:
    """A copy of a DataLoader that starts at any batch. It serves as that copy's sampler."""

    def __init__(self, original: DataLoader[Any]) -> None:
        self.original = original
        self.loader = copy.copy(original)
        self._is_batched = original.batch_sampler is not None
        sampler_name = "batch_sampler" if self._is_batched else "sampler"
        vars(self.loader).update(
            {"dataset": _SeededDataset(original.dataset), LOADER_ITERATOR: None, sampler_name: self}
        )
        self._indices: list[Any] = []
        self._seed = self._rank = self._first = 0

    def start_epoch(self, seed: int, rank: int, first_batch: int) -> None:
        self._indices = list(get_index_sampler(self.original))
        self._seed = seed
        self._rank = rank
        self._first = first_batch

    def __getattr__(self, name: str) -> Any:
        """Answer for the original sampler, whose batch size Accelerate asks for."""
        if name.startswith("_") or name == "original":
            raise AttributeError(name)
        return getattr(get_index_sampler(self.original), name)

    def count_samples(self, batch: int) -> int:
        return len(self._indices[batch]) if self._is_batched else 0

    def __iter__(self) -> Iterator[tuple[int, int, int, Any]]:
        for batch in range(self._first, len(self._indices)):
            yield self._seed, batch, self._rank, self._indices[batch]


class _SeededDataset:
    """Seeds the global generators before each batch is loaded, in whichever process loads it.

    Attributes are those of the wrapped dataset, because a `worker_init_fn` may read and set them.
    """

    def __init__(self, dataset: Any) -> None:
        vars(self)["_dataset"] = dataset

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_dataset":  # pickle asks for these before `_dataset` exists.
            raise AttributeError(name)
        return getattr(self._dataset, name)

    @override
    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._dataset, name, value)

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitem__(self, request: tuple[int, int, int, Any]) -> Any:
        return self._dataset[self._seed(request)]

    def __getitems__(self, request: tuple[int, int, int, Any]) -> Any:
        indices = self._seed(request)
        get_items = getattr(self._dataset, "__getitems__", None)
        return get_items(indices) if get_items else [self._dataset[index] for index in indices]

    @staticmethod
    def _seed(request: tuple[int, int, int, Any]) -> Any:
        seed, batch, rank, indices = request
        reseed(seed, RngStream.DATA, batch, rank)
        return indices

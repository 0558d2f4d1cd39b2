"""Loads the batches of a `Task` for one rank, in the training process or ahead of time in loader processes.

Each batch is loaded with the global generators seeded from (seed, step, rank). Augmentation therefore draws the same
numbers in this process, in a loader process and after a recovery.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from copy import copy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence
from torch.utils.data import DataLoader, Dataset, TensorDataset, default_collate, get_worker_info
from typing_extensions import override

from disttrain_runtime.errors import LoaderGoneError, SharedMemoryError, TaskError
from disttrain_runtime.system.wording import choose_wording
from disttrain_runtime.task import Task
from disttrain_runtime.task.batch_format import BatchFormat
from disttrain_runtime.task.loss import TokenCount
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.sampler import BatchSlice, SampleOrder
from disttrain_runtime.torch_compat.data import pin_memory

LoadedBatch = tuple[BatchSlice, Any, Any, Tensor | None]


@dataclass(frozen=True, slots=True)
class Batch:
    """One rank's collated samples for one step, on its device."""

    share: BatchSlice
    inputs: Any
    targets: Any
    weights: Tensor | None = None
    """The weight of each sample in the mean loss, of shape (samples,), if the task defines one.

    It stays on the CPU, so that summing it never waits for a GPU.
    """

    @property
    def samples(self) -> int:
        """The number of collated samples. A rank without samples of its own has one that does not count."""
        return len(self.share.indices)

    @property
    def loss_weight(self) -> float:
        """The number of samples, or the sum of their weights, that this rank's mean loss averages over."""
        return self.share.num_samples if self.weights is None else float(self.weights.sum())

    @property
    def empty(self) -> bool:
        """Whether all weights are zero, so that the task's mean loss is undefined."""
        return self.weights is not None and not self.loss_weight

    @property
    def terms(self) -> float | None:
        """`loss_weight`, or None if no sample counts."""
        return self.loss_weight or None


def training_batches(
    task: Task, order: SampleOrder, slices: Iterable[BatchSlice], device: torch.device
) -> Iterator[Batch]:
    """Yield the training batch for each slice."""
    return _load_batches(BatchDataset(task.train_data, task, order.seed), slices, task.num_loader_workers, device)


def load_example_batch(task: Task, count: int, device: torch.device) -> Batch:
    """Return a batch of at most `count` training samples, from the first to the last. It is the same on all ranks."""
    # With a batch size of 1, the samples need not fit into one batch.
    count = min(count if task.batch_size > 1 else 1, len(task.train_data))
    last = len(task.train_data) - 1
    indices = tuple(last * index // max(1, count - 1) for index in range(count))
    dataset = BatchDataset(task.train_data, task, 0)
    return next(
        _load_batches(dataset, [BatchSlice(0, 0, indices, count, count)], min(1, task.num_loader_workers), device)
    )


def evaluation_batches(task: Task, slices: Iterable[BatchSlice], device: torch.device) -> Iterator[Batch]:
    """Yield the evaluation batch for each slice. The seed is fixed, so that metrics do not depend on the run's seed."""
    return _load_batches(BatchDataset(task.eval_data, task, 0), slices, task.num_loader_workers, device)


def _load_batches(
    dataset: BatchDataset, slices: Iterable[BatchSlice], loader_workers: int, device: torch.device
) -> Iterator[Batch]:
    """Load the slices in order and move each batch to the device."""
    return (make_batch(loaded, device) for loaded in load_items(dataset, slices, loader_workers, device))


def make_batch(loaded: LoadedBatch, device: torch.device) -> Batch:
    """Move an item of a `BatchDataset` to the device."""
    share, inputs, targets, weights = loaded
    return Batch(share, to_device(inputs, device), to_device(targets, device), weights)


def load_items(dataset: Dataset[Any], keys: Iterable[Any], loader_workers: int, device: torch.device) -> Iterator[Any]:
    """Yield `dataset[key]` for each key, in order. Loader processes, if there are any, work ahead."""
    loader: Iterable[Any] = map(dataset.__getitem__, keys)
    if loader_workers:
        # batch_size=None makes each slice one item. The loader has its own generator, so that it does not draw from the
        # model's. Forked workers start in milliseconds and need neither a picklable dataset nor another import of
        # torch.
        is_pinned = device.type == "cuda"
        loader = DataLoader(
            dataset, batch_size=None, sampler=keys, num_workers=loader_workers,
            collate_fn=_PinnableItem if is_pinned else _identity,
            generator=torch.Generator(), multiprocessing_context="fork", pin_memory=is_pinned,
        )  # fmt: skip
    return _iterate_loader(loader, loader_workers)


@dataclass(slots=True)
class _PinnableItem:
    """An item that stays in ordinary memory if the loader cannot pin it."""

    value: Any

    def pin_memory(self) -> Any:
        try:
            return pin_memory(self.value)  # type: ignore[no-untyped-call]
        except RuntimeError:
            return self.value


def _iterate_loader(loader: Iterable[LoadedBatch], loader_workers: int) -> Iterator[LoadedBatch]:
    """Iterate over the loader, and recognize a worker process that dies in the middle of a batch.

    torch checks for dead workers when a read fails, but takes one that is still dying for alive. Errors that the
    dataset itself raises in a worker start with "Caught".
    """
    try:
        for item in _start_loader(loader, loader_workers):
            yield item.value if isinstance(item, _PinnableItem) else item
    except (ConnectionError, EOFError) as error:
        if loader_workers and not str(error).startswith("Caught "):
            raise LoaderGoneError(
                "a loader process was killed in the middle of a batch, possibly because it ran out of memory"
            ) from error
        raise


def _start_loader(loader: Iterable[Any], loader_workers: int) -> Iterator[Any]:
    """Start the loader, whose locks and queues need shared memory."""
    try:
        return iter(loader)
    except OSError as error:
        if loader_workers and error.errno == errno.ENOSPC:
            fix = choose_wording(cluster="Raise spec.sharedMemory", local="Enlarge it")
            raise SharedMemoryError(
                f"/dev/shm has no room for the loader processes. {fix}, or lower num_loader_workers"
            ) from error
        raise


class BatchDataset(Dataset[Any]):
    """A dataset whose index is a `BatchSlice` and whose item is a collated batch."""

    def __init__(self, data: Any, task: Task, seed: int) -> None:
        self.data = data
        self.seed = seed
        self.collate = task.collate or default_collate
        self.weight = task.weight
        self.format = BatchFormat(task)

    @override
    def __getitem__(self, share: BatchSlice) -> LoadedBatch:
        try:
            return self._load(share)
        except StopIteration as error:  # The training loop would take it for the end of the data.
            raise RuntimeError(
                "the dataset raised StopIteration, like an exhausted stream. data[i] must return sample i every time"
            ) from error

    def _load(self, share: BatchSlice) -> LoadedBatch:
        inputs, targets = self.format.split(self._collate(share), len(share.indices))
        if self.weight is None:
            return share, inputs, targets, None
        weights = self.weight(inputs if isinstance(self.weight, TokenCount) else targets)
        return share, inputs, targets, _to_sample_weights(weights, targets, share)

    def _collate(self, share: BatchSlice) -> Any:
        """Load and collate the samples, with one call if the dataset has `__getitems__` or is a TensorDataset."""
        indices = list(share.indices)
        is_main_process = get_worker_info() is None  # Workers must collate into shared memory.
        can_index_directly = is_main_process and type(self.data) is TensorDataset and self.collate is default_collate
        if not can_index_directly or self.weight is not None:  # Otherwise no user code runs, so nothing needs a seed.
            reseed(self.seed, RngStream.DATA, share.step, share.rank)
        if can_index_directly:
            rows = torch.tensor(indices)
            return [tensor.index_select(0, rows.to(tensor.device)).contiguous() for tensor in self.data.tensors]
        get_items = getattr(self.data, "__getitems__", None)
        return self.collate(get_items(indices) if get_items else [self.data[i] for i in indices])


def _to_sample_weights(result: Any, targets: Any, share: BatchSlice) -> Tensor:
    """Validate the result of `Task.weight` and return float64 weights of shape (samples,). Padding gets zeros."""
    values = torch.as_tensor(result).double()
    if not bool((values.isfinite() & (values >= 0)).all()):
        raise TaskError("Task: weight must return finite numbers of at least 0, one for each sample or token")
    if values.dim() == 1 and not isinstance(targets, Tensor) and len(values) != len(share.indices):
        raise TaskError(
            f"Task: weight returned {len(values)} numbers for {len(share.indices)} samples. The targets are a "
            f"{type(targets).__name__}, so take the number of samples from one of its tensors"
        )
    per_sample = values.flatten(1).sum(1) if values.dim() > 1 else values
    return per_sample if share.num_samples else torch.zeros_like(per_sample)


def to_device(value: Any, device: torch.device) -> Any:
    """Move all tensors in a nested value to the device."""
    if isinstance(value, Tensor):
        return value.to(device, non_blocking=True)
    if isinstance(value, Mapping):
        return replace_items(value, {k: to_device(v, device) for k, v in value.items()})
    if isinstance(value, PackedSequence):  # Its batch sizes must stay on the CPU.
        return value.to(device, non_blocking=True)  # type: ignore[arg-type]
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*(to_device(v, device) for v in value))
    if isinstance(value, (list, tuple)):
        return type(value)(to_device(v, device) for v in value)
    return value


def replace_items(value: Mapping[Any, Any], items: dict[Any, Any]) -> Mapping[Any, Any]:
    """Return a mapping of the same type with new values. A tokenizer's output, for example, is more than a dict."""
    if type(value) is dict or not isinstance(value, MutableMapping):
        return items
    result = copy(value)
    result.update(items)
    return result


def _identity(item: Any) -> Any:
    return item

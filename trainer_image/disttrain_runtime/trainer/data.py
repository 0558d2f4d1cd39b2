"""Batches for one rank: the samples of its shares, in order, fetched here or ahead in loader processes.

A share is fetched under generators seeded from (seed, step, rank), so augmentation draws the same numbers whether it
runs in this process, in a loader process, or again after a recovery.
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
from disttrain_runtime.recovery.rng import RngStream, reseed
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.sampler import BatchSlice, SampleOrder

_Fetched = tuple[BatchSlice, Any, Any, Tensor | None]


@dataclass(frozen=True, slots=True)
class Batch:
    """What a strategy trains on."""

    share: BatchSlice
    inputs: Any
    targets: Any
    weights: Tensor | None = None
    """What each sample counts in the mean loss, if the task says so. On the CPU, whatever the device: nobody waits for a GPU to count."""

    @property
    def loss_weight(self) -> float:
        """What this rank's mean loss averages over: samples, or what the task says. 0: it does not count."""
        return self.share.num_samples if self.weights is None else float(self.weights.sum())

    @property
    def empty(self) -> bool:
        """There is nothing that the task's loss could average over."""
        return self.weights is not None and not self.loss_weight


def training_batches(
    task: Task, order: SampleOrder, shares: Iterable[BatchSlice], device: torch.device
) -> Iterator[Batch]:
    """This rank's batch of each step."""
    return batches(_Fetch(task.train_data, task, order.seed), shares, task.num_loader_workers, device)


def evaluation_batches(task: Task, shares: Iterable[BatchSlice], device: torch.device) -> Iterator[Batch]:
    """Evaluation data; its seed is fixed, because a measurement must not depend on the run's seed."""
    return batches(_Fetch(task.eval_data, task, 0), shares, task.num_loader_workers, device)


def batches(fetch: _Fetch, shares: Iterable[BatchSlice], loader_workers: int, device: torch.device) -> Iterator[Batch]:
    """Fetch share by share, in order, and move each to the device."""
    fetched: Iterable[_Fetched] = map(fetch.__getitem__, shares)
    if loader_workers:
        # batch_size=None: a share is one item. A generator of its own: the loader must not draw from the model's.
        # fork: ready in milliseconds, and the dataset need not be pickled; a fresh interpreter would import torch anew.
        fetched = DataLoader(
            fetch, batch_size=None, sampler=shares, num_workers=loader_workers, collate_fn=_as_it_is,
            generator=torch.Generator(), multiprocessing_context="fork", pin_memory=device.type == "cuda",
        )  # fmt: skip
    for share, inputs, targets, weights in _read(fetched, loader_workers):
        yield Batch(share, to_device(inputs, device), to_device(targets, device), weights)


def _read(fetched: Iterable[_Fetched], loader_workers: int) -> Iterator[_Fetched]:
    """torch looks for a dead loader when it cannot read from one, but takes one that is just dying for alive. What a data set itself
    raises in a loader says in which one it was caught."""
    try:
        yield from _begun(fetched, loader_workers)
    except (ConnectionError, EOFError) as error:
        if loader_workers and not str(error).startswith("Caught "):
            raise LoaderGoneError(
                "a loader process was killed, perhaps for memory: it ended in the middle of a batch"
            ) from error
        raise


def _begun(fetched: Iterable[_Fetched], loader_workers: int) -> Iterator[_Fetched]:
    """Loader processes get their locks and queues here; those live in shared memory."""
    try:
        return iter(fetched)
    except OSError as error:
        if loader_workers and error.errno == errno.ENOSPC:
            raise SharedMemoryError(
                "/dev/shm has no room for the loader processes: raise spec.sharedMemory, or lower num_loader_workers"
            ) from error
        raise


class _Fetch(Dataset[Any]):
    """A dataset whose index is a share and whose item is a collated batch."""

    def __init__(self, data: Any, task: Task, seed: int) -> None:
        self.data, self.seed = data, seed
        self.collate, self.weight = task.collate or default_collate, task.weight

    @override
    def __getitem__(self, share: BatchSlice) -> _Fetched:
        try:
            return self._fetched(share)
        except StopIteration as error:  # whoever iterates over batches would take it for the end of training
            raise RuntimeError(
                "a data set raised StopIteration, as a stream does that is used up: data[i] must give sample i whenever it is asked"
            ) from error

    def _fetched(self, share: BatchSlice) -> _Fetched:
        batch = self._collated(share)
        if not isinstance(batch, (tuple, list)) or len(batch) != 2:
            got = (
                f"{type(batch).__name__} of {len(batch)}" if isinstance(batch, (tuple, list)) else type(batch).__name__
            )
            raise TaskError(
                f"Task: a collated batch must be a pair (inputs, targets), got {got}; a dict of a tokenizer is the inputs, and weights of tokens "
                "belong to the targets, where Task.weight finds them"
            )
        weights = _weights(self.weight(batch[1]), share) if self.weight is not None else None
        return share, batch[0], batch[1], weights

    def _collated(self, share: BatchSlice) -> Any:
        """In one go where the data set can: as torch's DataLoader asks it, or as rows of tensors."""
        indices = list(share.indices)
        here = get_worker_info() is None  # a loader collates into shared memory, and can say so when that is full
        as_rows = here and type(self.data) is TensorDataset and self.collate is default_collate
        if not as_rows or self.weight is not None:  # else none of the task's code runs, and nothing is drawn
            reseed(self.seed, RngStream.DATA, share.step, share.rank)
        if as_rows:
            rows = torch.tensor(indices)
            return [tensor.index_select(0, rows.to(tensor.device)).contiguous() for tensor in self.data.tensors]
        at_once = getattr(self.data, "__getitems__", None)
        return self.collate(at_once(indices) if at_once else [self.data[i] for i in indices])


def _weights(found: Any, share: BatchSlice) -> Tensor:
    """Of each sample, in double precision; a stand-in's are zero. Raises TaskError for what is no weight."""
    values = torch.as_tensor(found).double()
    if not bool((values.isfinite() & (values >= 0)).all()):
        raise TaskError("Task: weight must give finite numbers of at least 0, one for each sample or token")
    per_sample = values.flatten(1).sum(1) if values.dim() > 1 else values
    return per_sample if share.num_samples else torch.zeros_like(per_sample)


def to_device(value: Any, device: torch.device) -> Any:
    """Tensors, however nested, on the device."""
    if isinstance(value, Tensor):
        return value.to(device, non_blocking=True)
    if isinstance(value, Mapping):
        return replace_items(value, {k: to_device(v, device) for k, v in value.items()})
    if isinstance(value, PackedSequence):  # a part of it stays on the CPU
        return value.to(device, non_blocking=True)  # type: ignore[arg-type]
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*(to_device(v, device) for v in value))
    if isinstance(value, (list, tuple)):
        return type(value)(to_device(v, device) for v in value)
    return value


def replace_items(value: Mapping[Any, Any], items: dict[Any, Any]) -> Mapping[Any, Any]:
    """The same kind of mapping: what a tokenizer gives is no dict, and a task may ask it for more than a dict knows."""
    if type(value) is dict or not isinstance(value, MutableMapping):
        return items
    found = copy(value)
    found.update(items)
    return found


def _as_it_is(item: Any) -> Any:
    return item

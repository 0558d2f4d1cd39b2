"""The internals of `DataLoader` and of its iterators."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch.utils.data import IterableDataset
from torch.utils.data._utils.pin_memory import pin_memory as pin_memory
from torch.utils.data._utils.worker import _ResumeIteration
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter, _SingleProcessDataLoaderIter

LOADER_ITERATOR = "_iterator"
"""The attribute in which a loader keeps the iterator of its persistent workers."""


def get_index_sampler(loader: Any) -> Any:
    """Return the loader's batch sampler, or its sampler if it does not batch."""
    return loader._index_sampler


def can_skip_batches(iterator: object) -> bool:
    """Return whether an iterator reads a map-style dataset without workers."""
    return type(iterator) is _SingleProcessDataLoaderIter and not isinstance(iterator._dataset, IterableDataset)


def skip_batch(iterator: Any) -> Any:
    """Return the indices of the next batch without loading it."""
    return iterator._next_index()


def has_persistent_workers(loader: Any) -> bool:
    """Return whether a loader of a map-style dataset has started workers that outlive a pass."""
    is_started = type(vars(loader).get(LOADER_ITERATOR)) is _MultiProcessingDataLoaderIter
    return is_started and not isinstance(loader.dataset, IterableDataset)


@dataclass(frozen=True, slots=True)
class _Call:
    """Becomes the result of a call when it is unpickled."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return self.function, self.arguments


def call_in_workers(loader: Any, function: Callable[..., Any], arguments: Sequence[tuple[Any, ...]]) -> list[Any]:
    """Call a function in each persistent worker, with that worker's arguments. This ends the loader's current pass.

    A worker unpickles the message that starts a pass once it has finished its batches, and sends it back.
    """
    iterator = vars(loader)[LOADER_ITERATOR]
    for index, (queue, own) in enumerate(zip(iterator._index_queues, arguments, strict=True)):
        payload: Any = (index, _Call(function, own))
        queue.put(_ResumeIteration(payload))
    results: dict[int, Any] = {}
    while len(results) < len(arguments):
        message, _ = iterator._get_data()
        if isinstance(message, _ResumeIteration):
            results.update([vars(message)["seed"]])
    return [results[index] for index in range(len(arguments))]

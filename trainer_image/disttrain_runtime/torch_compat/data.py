"""The internals of `DataLoader` and of its iterators."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data._utils.pin_memory import pin_memory as pin_memory
from torch.utils.data._utils.worker import _ResumeIteration
from torch.utils.data.dataloader import _BaseDataLoaderIter, _MultiProcessingDataLoaderIter
from typing_extensions import override

LOADER_ITERATOR = "_iterator"
"""The attribute in which a loader keeps the iterator of its persistent workers."""


def has_own_iterators(cls: type[DataLoader[Any]]) -> bool:
    """Return whether a subclass iterates without `DataLoader.__iter__`, as a stateful loader does."""
    return "__iter__" in vars(cls) and "_get_iterator" in vars(cls)


def count_yielded(iterator: object) -> int:
    """Return the index of an iterator's next batch. A loader that has resumed by itself does not start at 0."""
    return iterator._num_yielded if isinstance(iterator, _BaseDataLoaderIter) else 0


def can_skip_batches(iterator: object) -> bool:
    """Return whether an iterator reads a map-style dataset that has no state, without workers."""
    is_local = isinstance(iterator, _BaseDataLoaderIter) and hasattr(iterator, "_dataset_fetcher")
    dataset = getattr(iterator, "_dataset", None)
    return is_local and not isinstance(dataset, IterableDataset) and not hasattr(dataset, "state_dict")


def skip_batch(iterator: Any) -> Any:
    """Return the indices of the next batch without loading it."""
    indices = iterator._next_index()
    iterator._num_yielded += 1  # A program may save this number as its position.
    return indices


def has_persistent_workers(loader: Any) -> bool:
    """Return whether a loader of a map-style dataset has started workers that outlive a pass."""
    is_started = type(vars(loader).get(LOADER_ITERATOR)) is _MultiProcessingDataLoaderIter
    return is_started and not isinstance(loader.dataset, IterableDataset)


@dataclass(frozen=True, slots=True)
class _Call:
    """Becomes the result of a call when it is unpickled."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]

    @override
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

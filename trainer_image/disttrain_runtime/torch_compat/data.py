"""The internals of `DataLoader` and of its iterators."""

from __future__ import annotations

from typing import Any

from torch.utils.data import IterableDataset
from torch.utils.data._utils.pin_memory import pin_memory as pin_memory
from torch.utils.data.dataloader import _SingleProcessDataLoaderIter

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

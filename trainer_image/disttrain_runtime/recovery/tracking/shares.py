"""Keeps a rank from training on the data of a rank in the old group after a resize.

```python
share = Subset(dataset, order[rank::world_size])  # A copy has the indices of the process that saved it.
labelled = Subset(pool, labelled.indices + hardest)  # This is state, and begins equal in any group.
```

As with what training assigns to a loader, a copy is restored only in place of a value that the resize has not changed.
Where a rank has none, the ranks compare their copies after the first step. If these differ, the state is incomplete,
unless they differ only in their seeds, or are samplers that only give the same samples other weights.
"""

from __future__ import annotations

import json
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any
from weakref import WeakValueDictionary

import xxhash
from torch.utils.data import Sampler

from disttrain_contract.credentials import find_credential
from disttrain_runtime.recovery.tracking import plain, tables
from disttrain_runtime.recovery.tracking.classes import read_attributes
from disttrain_runtime.recovery.tracking.credentials import has_secret_name
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import Kind, classify_type, list_values

_MAX_ITEMS = 256
_MAX_SAMPLED_ITEMS = 8
_MAX_SAMPLED_DEPTH = 5


class Shares:
    """Tells which of this process's datasets and samplers may depend on the number of ranks.

    Attributes:
        origins: The result of `digest_sample` for each one of the set-up by its path, as JSON.
    """

    def __init__(self, graph: ObjectGraph) -> None:
        self._paths = graph.paths
        self._origins = {path: digest_sample(value) for path, value in graph.objects.items() if plain.is_data(value)}
        self.origins = json.dumps(self._origins)
        self._changed: set[str] | None = None
        self._copies: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._digests: dict[int, int] = {}
        """The digest of each copy before loading could change it, without what it has from this process's set-up."""

    def begin_load(self, origins: str, *, is_resized: bool) -> None:
        """Prepare for `is_own_share`, given the `origins` of the process that has saved the state."""
        saved = json.loads(origins).items() if is_resized else None
        self._changed = None if saved is None else {path for path, each in saved if self._origins.get(path) != each}

    @property
    def is_resized(self) -> bool:
        """Whether the state of the last `begin_load` is from a group of another size."""
        return self._changed is not None

    def note_copies(self, values: Iterable[Any]) -> None:
        """Note the datasets and samplers that a load has created, which a later load may replace."""
        for value in values:
            digest = digest_sample(value, self._paths, has_weights=not isinstance(value, Sampler), has_seeds=False)
            self._copies[id(value)], self._digests[id(value)] = value, digest

    def digest_copies(self) -> str:
        """Return a digest of the copies from which a loader reads, or an empty string if there are none."""
        return " ".join(sorted(str(self._digests[key]) for key in plain.list_data_in_use() if key in self._copies))

    def is_own_share(self, own: object, copy: object) -> bool:
        """Return whether a value that this process has built must stay in place of a copy from another process."""
        if self._changed is None or not plain.is_data(own) or id(own) in self._copies:
            return False
        if (path := self._paths.get(id(own))) is not None:
            return path in self._changed
        return digest_sample(own) != digest_sample(copy)  # The script has built it again on its way to the position.


def digest_sample(value: Any, skipped: Container[int] = (), *, has_weights: bool = True, has_seeds: bool = True) -> int:
    """Return a digest of the sizes and the first items of a value, at a cost that does not grow with its size.

    Without `has_weights`, it only tells of each float whether it is zero. Without `has_seeds`, it leaves out the
    attributes that are seeds, as it always does with the state of a generator.
    """
    with suppress(Exception):  # A tensor may have no data.
        sample = list(islice(_list_sample(value, 0, skipped, has_seeds), _MAX_ITEMS))
        return xxhash.xxh3_64_intdigest(repr(sample if has_weights else _drop_weights(sample)).encode())
    return 1


def _drop_weights(item: Any) -> object:
    if type(item) in (list, tuple):
        return list(map(_drop_weights, item))
    return bool(item) if type(item) is float else item


def _list_sample(value: Any, depth: int, skipped: Container[int], has_seeds: bool) -> Iterator[object]:
    kind = classify_type(type(value))
    yield value if type(value) in (bool, int, float, range) else type(value).__name__
    if type(value) is str:  # It may be a whole corpus.
        yield () if find_credential(start := value[:_MAX_ITEMS]) else (len(value), start)
    elif tables.is_table(value):
        for cell in tables.list_sample(value):
            yield from _list_sample(cell, _MAX_SAMPLED_DEPTH - 1, skipped, has_seeds)
    elif kind in (Kind.TENSOR, Kind.ARRAY):
        yield tuple(value.shape), value[(slice(2),) * value.ndim].tolist()
    elif depth < _MAX_SAMPLED_DEPTH:
        if is_container := kind in (Kind.CONTAINER, Kind.TUPLE):
            yield len(value)
        attributes = [each for each in read_attributes(value).items() if has_seeds or not each[0].endswith("seed")]
        public = (item for name, item in attributes if not (name.startswith("_") or has_secret_name([name])))
        for item in islice(list_values(value) if is_container else public, _MAX_SAMPLED_ITEMS):
            yield from () if id(item) in skipped else _list_sample(item, depth + 1, skipped, has_seeds)

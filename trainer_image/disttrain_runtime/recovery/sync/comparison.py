"""How the ranks of a script agree on numbers and find their differing values, in one pass through their tree."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from disttrain_runtime.distributed.group import Group


@dataclass(frozen=True, slots=True)
class Comparison:
    """The maximum of each number, and the names whose checksum differs between replicas or is missing on some."""

    numbers: list[int]
    differing: frozenset[str]


def start_comparison(
    group: Group, numbers: Sequence[int], checksums: Mapping[str, object], num_shards: int = 1
) -> Callable[[], Comparison]:
    """Start comparing, and return a function that waits for it. Collective.

    Args:
        group: The ranks.
        numbers: Equally many on all ranks.
        checksums: Strings or integers by name.
        num_shards: Rank r is a replica of rank r modulo this number, and is compared only with the other replicas.
    """
    tables = {group.rank % num_shards: checksums} if num_shards < group.world_size else {}
    wait = group.reduce_bytes_async(_encode([list(map(int, numbers)), tables, []]), _merge)

    def finish() -> Comparison:
        agreed, _, differing = json.loads(wait())
        return Comparison(agreed, frozenset(differing))

    return finish


def _merge(messages: Sequence[bytes]) -> bytes:
    numbers, tables, names = zip(*map(json.loads, messages), strict=True)
    differing = set().union(*names)
    first: dict[str, dict[str, object]] = {}
    for shard, table in (item for row in tables for item in row.items()):
        differing.update(name for name, _ in first.setdefault(shard, table).items() ^ table.items())
    return _encode([list(map(max, zip(*numbers, strict=True))), first, sorted(differing)])


def _encode(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()

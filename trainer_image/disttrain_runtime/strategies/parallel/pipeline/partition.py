"""Where to cut a chain of layers, and which rank gets which run of them. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations, pairwise

from disttrain_runtime.errors import EntrypointError

VIRTUAL_STAGES_PER_RANK = {"gpipe": 1, "1f1b": 1, "interleaved1f1b": 2, "zeroBubble": 2}
"""By schedule: how many runs of layers a rank has. Two are what interleaving needs least; ZB-V is made for two."""

LayerRange = tuple[int, int]
"""Layers from the first number up to the second, which is the next run's."""


def get_stage_rank(chunk: int, stages: int, schedule: str) -> int:
    """Which stage of the grid has a run: one after the other, round and round; in a V for the zero-bubble schedule."""
    lap, place = divmod(chunk, stages)
    return stages - 1 - place if schedule == "zeroBubble" and lap % 2 else place


def check_layer_count(count: int, parts: int) -> None:
    """Raises EntrypointError when there are fewer layers than runs of them."""
    if parts > count:
        raise EntrypointError(
            f"strategy.parallelism.pipeline wants {parts} runs of layers, but the model has {count} layers: "
            f"fewer stages, or cut the model finer"
        )


def partition_by_cost(costs: Sequence[float], stages: int, schedule: str) -> list[LayerRange]:
    """The cut in which the dearest rank is as cheap as can be, with all its runs.

    With two runs a rank it begins with runs that are even, and passes single layers on for as long as that makes the dearest rank cheaper, or
    the next one. That is the best cut of equal blocks, whatever the first and the last layer cost; where all layers differ a better one may exist.
    """
    parts = VIRTUAL_STAGES_PER_RANK[schedule] * stages
    check_layer_count(len(costs), parts)
    ends = _even_runs(costs, parts)
    price = _by_rank(costs, ends, stages, schedule)
    while VIRTUAL_STAGES_PER_RANK[schedule] > 1:
        cheapest, there = min((_by_rank(costs, near, stages, schedule), near) for near in _neighbours(ends))
        if cheapest >= price:
            break
        price, ends = cheapest, there
    return list(pairwise(ends))


def _by_rank(costs: Sequence[float], ends: Sequence[int], stages: int, schedule: str) -> list[float]:
    """What ranks cost, the dearest first."""
    ranks = [0.0] * stages
    for chunk, (first, end) in enumerate(pairwise(ends)):
        ranks[get_stage_rank(chunk, stages, schedule)] += sum(costs[first:end])
    return sorted(ranks, reverse=True)


def _neighbours(ends: list[int]) -> Iterator[list[int]]:
    """This cut, and all in which one run gives a layer to another one, and those in between pass it on."""
    yield ends
    for first, last in combinations(range(1, len(ends)), 2):
        for shift in (-1, 1):
            near = [*ends[:first], *(end + shift for end in ends[first:last]), *ends[last:]]
            if near[first - 1] < near[first] and near[last - 1] < near[last]:
                yield near


def _even_runs(costs: Sequence[float], parts: int) -> list[int]:
    """Where runs end so that the dearest one is as cheap as can be; among those, early runs are the short ones.

    Dynamic programming over the last cut, O(parts × layers²): `best[p][n]` is the price of the first n layers in p runs.
    """
    count = len(costs)
    before = [0.0]
    for cost in costs:
        before.append(before[-1] + cost)
    best = [[float("inf")] * (count + 1) for _ in range(parts + 1)]
    last = [[0] * (count + 1) for _ in range(parts + 1)]
    best[0][0] = 0.0
    for part in range(1, parts + 1):
        for end in range(part, count + 1):
            for cut in range(part - 1, end):
                price = max(best[part - 1][cut], before[end] - before[cut])
                if price < best[part][end]:
                    best[part][end], last[part][end] = price, cut
    ends = [count]
    for part in range(parts, 0, -1):
        ends.append(last[part][ends[-1]])
    return ends[::-1]


def partition_by_names(names: Sequence[str], begins: Sequence[str], parts: int) -> list[LayerRange]:
    """The cut that the job says: names of the layers that begin a run, all but the first."""
    unknown = [name for name in begins if name not in names]
    if unknown:
        raise EntrypointError(
            f"strategy.parallelism.pipeline.split names {unknown[0]!r}, but the model's layers are: {', '.join(names)}"
        )
    if len(begins) != parts - 1:
        raise EntrypointError(
            f"strategy.parallelism.pipeline.split has {len(begins)} names, but {parts} runs of layers begin at {parts - 1} cuts"
        )
    ends = [0, *(names.index(name) for name in begins), len(names)]
    if any(first >= end for first, end in zip(ends, ends[1:], strict=False)):
        raise EntrypointError(
            "strategy.parallelism.pipeline.split must name layers in their order, each once, and not the first layer"
        )
    return list(zip(ends, ends[1:], strict=False))

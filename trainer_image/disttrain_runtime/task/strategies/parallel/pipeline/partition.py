"""Partitioning of a model's layers into virtual stages, and their assignment to pipeline ranks.

The functions are pure. The pipeline plan calls them with measured layer costs or with the names in `pipeline.split`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations, pairwise

from disttrain_runtime.errors import EntrypointError

VIRTUAL_STAGES_PER_RANK = {"gpipe": 1, "1f1b": 1, "interleaved1f1b": 2, "zeroBubble": 2}
"""Virtual stages per rank for each schedule. Interleaving needs at least two, and ZB-V is defined for two."""

LayerRange = tuple[int, int]
"""The half-open range of layer indices that form a virtual stage."""


def get_stage_rank(chunk: int, stages: int, schedule: str) -> int:
    """Return the pipeline rank of virtual stage `chunk`. Placement is round-robin, or V-shaped for zeroBubble."""
    round_index, offset = divmod(chunk, stages)
    return stages - 1 - offset if schedule == "zeroBubble" and round_index % 2 else offset


def check_layer_count(count: int, num_chunks: int) -> None:
    """Raise `EntrypointError` if there are fewer layers than virtual stages."""
    if num_chunks > count:
        raise EntrypointError(
            f"strategy.parallelism.pipeline needs {num_chunks} virtual stages, but the model has {count} "
            f"layer{'' if count == 1 else 's'}. Use fewer stages, or divide the model into more layers."
        )


def partition_by_cost(costs: Sequence[float], stages: int, schedule: str) -> list[LayerRange]:
    """Partition layers so that the most expensive rank costs as little as possible.

    With one virtual stage per rank, the result is optimal. With two, a local search starts from evenly priced stages
    and moves single layers while that lowers the sorted rank costs. This is optimal for equal blocks between an
    arbitrary first and last layer, but may not be if all layers differ.

    Args:
        costs: Cost of each layer, in any unit.
        stages: Number of pipeline ranks.
        schedule: Name of the pipeline schedule.

    Returns:
        The layer range of each virtual stage.

    Raises:
        EntrypointError: There are fewer layers than virtual stages.
    """
    num_chunks = VIRTUAL_STAGES_PER_RANK[schedule] * stages
    check_layer_count(len(costs), num_chunks)
    ends = _minimize_max_cost(costs, num_chunks)
    current_cost = _compute_rank_costs(costs, ends, stages, schedule)
    while VIRTUAL_STAGES_PER_RANK[schedule] > 1:
        best_cost, best_ends = min(
            (_compute_rank_costs(costs, candidate, stages, schedule), candidate) for candidate in _list_neighbors(ends)
        )
        if best_cost >= current_cost:
            break
        current_cost = best_cost
        ends = best_ends
    return list(pairwise(ends))


def _compute_rank_costs(costs: Sequence[float], ends: Sequence[int], stages: int, schedule: str) -> list[float]:
    """Return the total cost of each rank in descending order."""
    ranks = [0.0] * stages
    for chunk, (first, end) in enumerate(pairwise(ends)):
        ranks[get_stage_rank(chunk, stages, schedule)] += sum(costs[first:end])
    return sorted(ranks, reverse=True)


def _list_neighbors(ends: list[int]) -> Iterator[list[int]]:
    """Yield this partition and all that move one layer from one stage to another by shifting the bounds between."""
    yield ends
    for first, last in combinations(range(1, len(ends)), 2):
        for shift in (-1, 1):
            candidate = [*ends[:first], *(end + shift for end in ends[first:last]), *ends[last:]]
            if candidate[first - 1] < candidate[first] and candidate[last - 1] < candidate[last]:
                yield candidate


def _minimize_max_cost(costs: Sequence[float], num_chunks: int) -> list[int]:
    """Return the stage bounds that minimize the cost of the most expensive stage. Ties favor short early stages.

    This is dynamic programming in O(num_chunks × layers²). `best[p][n]` is the optimum for n layers in p stages.
    """
    count = len(costs)
    prefix_sums = [0.0]
    for cost in costs:
        prefix_sums.append(prefix_sums[-1] + cost)
    best = [[float("inf")] * (count + 1) for _ in range(num_chunks + 1)]
    last = [[0] * (count + 1) for _ in range(num_chunks + 1)]
    best[0][0] = 0.0
    for chunk in range(1, num_chunks + 1):
        for end in range(chunk, count + 1):
            for start in range(chunk - 1, end):
                current_cost = max(best[chunk - 1][start], prefix_sums[end] - prefix_sums[start])
                if current_cost < best[chunk][end]:
                    best[chunk][end] = current_cost
                    last[chunk][end] = start
    ends = [count]
    for chunk in range(num_chunks, 0, -1):
        ends.append(last[chunk][ends[-1]])
    return ends[::-1]


def partition_by_names(names: Sequence[str], split: Sequence[str], num_chunks: int) -> list[LayerRange]:
    """Partition layers at the names in `pipeline.split`.

    Args:
        names: Names of all layers in order.
        split: Name of the first layer of each virtual stage except the first, or of a module that begins with it.
        num_chunks: Number of virtual stages.

    Raises:
        EntrypointError: A name is unknown or out of order, or the number of names is wrong.
    """
    starts = {
        name: next((index for index, layer in enumerate(names) if f"{layer}.".startswith(f"{name}.")), -1)
        for name in split
    }
    unknown = [name for name in split if starts[name] < 0]
    if unknown:
        raise EntrypointError(
            f"strategy.parallelism.pipeline.split names {unknown[0]!r}, but the model's layers are: {', '.join(names)}"
        )
    if len(split) != num_chunks - 1:
        raise EntrypointError(
            f"strategy.parallelism.pipeline.split has {len(split)} name{'' if len(split) == 1 else 's'}, but "
            f"{num_chunks} virtual stages need {num_chunks - 1}. Name the first layer of each stage except the first."
        )
    ends = [0, *(starts[name] for name in split), len(names)]
    if any(first >= end for first, end in zip(ends, ends[1:], strict=False)):
        raise EntrypointError(
            "strategy.parallelism.pipeline.split must list layers in model order, each once, and not the first layer."
        )
    return list(zip(ends, ends[1:], strict=False))

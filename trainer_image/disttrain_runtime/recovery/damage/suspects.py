"""Chooses the ranks on which damage began. Pure. Rank r is a replica of rank r modulo the number of shards."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from disttrain_contract.compat import IntEnum


class Vote(IntEnum):
    """How the replicas of a shard are divided."""

    MAJORITY = 0
    TIE = 1
    """There are two sides, and either may be right."""
    SCATTERED = 2
    """There are more sides and no majority, which a single fault does not explain."""


def find_minority(digests: Sequence[Hashable], num_shards: int, ranks_per_pod: int) -> tuple[Vote, list[int]]:
    """Return the least clear vote of any shard, and the ranks that are not part of a majority.

    The ranks of a pod share their hardware, so they have one vote, unless all replicas are in that pod.
    """
    vote, suspects = Vote.MAJORITY, list[int]()
    for shard in range(num_shards):
        ranks = range(shard, len(digests), num_shards)
        size = ranks_per_pod if ranks[0] // ranks_per_pod != ranks[-1] // ranks_per_pod else 1
        voters: dict[Hashable, set[int]] = {}
        for rank in ranks:
            voters.setdefault(digests[rank], set()).add(rank // size)
        total = sum(map(len, voters.values()))
        winners = [digest for digest, side in voters.items() if 2 * len(side) > total]
        suspects += [rank for rank in ranks if digests[rank] not in winners]
        if not winners:
            vote = max(vote, Vote.TIE if len(voters) == 2 else Vote.SCATTERED)
    return vote, sorted(suspects)


def find_nan_origin(
    is_damaged: Sequence[bool], has_finite_gradients: Sequence[bool | None], num_shards: int
) -> list[int]:
    """Return the ranks on which a NaN may have begun, or nothing if that is unknown or true of all ranks.

    Args:
        is_damaged: For each rank, whether its state was damaged after the first step for which that is known of any.
        has_finite_gradients: For each rank, whether its own gradients were finite in that step, if that is known.
        num_shards: The number of ranks that hold one replica.
    """
    ranks = range(len(is_damaged))
    suspects = [] if None in has_finite_gradients else [rank for rank in ranks if not has_finite_gradients[rank]]
    # A shard that is damaged on all of its replicas may have received the NaN from any rank.
    if not suspects and not any(all(is_damaged[shard::num_shards]) for shard in range(num_shards)):
        suspects = [rank for rank in ranks if is_damaged[rank]]
    return suspects if len(suspects) < len(ranks) else []

"""The strategies that run on the slow link, with settings that suit such a link."""

from __future__ import annotations

from typing import Any

from benchmarks.strategies import formulas
from benchmarks.strategies.link_model import LinkCase, direct, pairs, rings
from benchmarks.strategies.report import BASELINE_DDP
from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization

GLOBAL_SYNC_EVERY = 16
"""Steps between global synchronizations of gossip and the asynchronous ring, and between DiLoCo's outer steps."""
AVERAGE_EVERY, ROUND_EVERY = 8, 4
"""Steps between model averages, and between rounds of gossip and the asynchronous ring."""
RANK, RATIO = 4, 0.05
"""The rank of powerSGD and the ratio of topK. At 0.01, topK sends less but needs twice the steps."""
POWER_MESSAGES = 2
"""Sequential messages per step: P with the uncompressed tensors, then Q. Both are small enough to send directly."""
AVERAGE_RINGS = 3
"""All-reduces per average: a check of the optimizer state, the parameters and moments, and the step counts."""


def _synchronized(method: str, **settings: Any) -> StrategyConfig:
    return StrategyConfig(synchronization=Synchronization(method=method, **settings))


def _compressed(method: str, **settings: Any) -> StrategyConfig:
    return StrategyConfig(compression=Compression(method=method, **settings))


PLAIN = StrategyConfig()
LINK_CASES = (
    LinkCase(name=BASELINE_DDP, config=PLAIN, bytes=formulas.all_reduce, hops=rings(1)),
    LinkCase(name="allReduce", config=PLAIN, bytes=formulas.all_reduce, hops=rings(1)),
    LinkCase(name="bf16", config=_compressed("bf16"), bytes=formulas.half, hops=rings(1)),
    LinkCase(
        name="powerSGD", config=_compressed("powerSGD", rank=RANK),
        bytes=lambda sizes: formulas.power_sgd(RANK)(sizes) * sizes.ranks / 2,
        hops=direct(POWER_MESSAGES),
    ),
    LinkCase(name="topK", config=_compressed("topK", ratio=RATIO), bytes=formulas.top_k(RATIO), hops=direct(1)),
    LinkCase(
        name="modelAveraging", config=_synchronized("modelAveraging", every_steps=AVERAGE_EVERY),
        bytes=formulas.averaging(AVERAGE_EVERY), hops=rings(AVERAGE_RINGS / AVERAGE_EVERY),
    ),
    LinkCase(
        name="diLoCo", config=_synchronized("diLoCo", every_steps=GLOBAL_SYNC_EVERY),
        bytes=formulas.averaging(GLOBAL_SYNC_EVERY, moments=0), hops=rings(1 / GLOBAL_SYNC_EVERY),
    ),
    LinkCase(
        name="asyncRing",
        config=_synchronized(
            "asyncRing", every_steps=ROUND_EVERY, max_staleness=ROUND_EVERY, global_sync_every_steps=GLOBAL_SYNC_EVERY,
        ),
        bytes=formulas.averaging(ROUND_EVERY, moments=0), hops=rings(1 / ROUND_EVERY), overlaps=True,
    ),
    LinkCase(
        name="gossip",
        config=_synchronized("gossip", every_steps=ROUND_EVERY, global_sync_every_steps=GLOBAL_SYNC_EVERY),
        bytes=formulas.gossip(ROUND_EVERY, GLOBAL_SYNC_EVERY), hops=pairs(1 / ROUND_EVERY, GLOBAL_SYNC_EVERY),
    ),
)  # fmt: skip


def get_link_case(name: str) -> LinkCase:
    """Look up a case by name. Rank processes receive names because formulas cannot be pickled."""
    return next(case for case in LINK_CASES if case.name == name)

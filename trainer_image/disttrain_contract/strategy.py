"""`spec.strategy` in the runtime's words: how the model and the work are spread over ranks, and how replicas stay in step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

ALL_REDUCE = "allReduce"
METHODS: Mapping[str, str] = MappingProxyType({
    ALL_REDUCE: "disttrain_runtime.strategies.sync.all_reduce:AllReduce",
    "parameterServer": "disttrain_runtime.strategies.sync.parameter_server.synchronizer:ParameterServer",
    "modelAveraging": "disttrain_runtime.strategies.sync.model_averaging:ModelAveraging",
    "diLoCo": "disttrain_runtime.strategies.sync.diloco:DiLoCo",
    "asyncRing": "disttrain_runtime.strategies.sync.async_ring:AsyncRing",
    "roundRobin": "disttrain_runtime.strategies.sync.round_robin:RoundRobin",
    "gossip": "disttrain_runtime.strategies.sync.gossip:Gossip",
})  # fmt: skip
"""`spec.strategy.synchronization.method` → module:class. The one place where a method is named: the API's schema and the ranks read it here."""
CUTS = {
    "Pipeline": "disttrain_runtime.strategies.parallel.pipeline.plan:Pipeline",
    "Shard": "disttrain_runtime.strategies.parallel.fsdp:FullyShard",
    "Tensor": "disttrain_runtime.strategies.parallel.tensor:TensorParallel",
}
"""Where ranks have no whole model, the way it is cut → module:class."""
APART = "disttrain_runtime.strategies.sync.local_sgd_sharded:{}Apart"
"""The same for replicas of several ranks that train alone."""
SERVED = "disttrain_runtime.strategies.sync.parameter_server.sharded:{}Served"
"""And for those that give their gradients to parameter servers."""
PRIVATE = "disttrain_runtime.strategies.privacy.private{}"
"""With noise: behind it _module:Class."""
NONE = "none"
SAMPLE, WORKER = "sample", "worker"
DEFAULT_GLOBAL_SYNC_STEPS = 50
"""Steps between meetings of asyncRing and gossip, if the job does not say: rarely enough that waiting for each other costs little."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parallelism:
    """Degrees of the mesh; the data axis takes what the others leave of the world size."""

    tensor: int = 1
    sequence: bool = False
    """Ranks that share layers share sequences, too, where layers are not cut."""
    stages: int = 1
    """Of the pipeline."""
    schedule: str = "1f1b"
    microbatches: int | None = None
    split: tuple[str, ...] = ()
    """Names of the modules that begin a stage; empty: balanced by measured cost."""
    shard: str = NONE


@dataclass(frozen=True, slots=True, kw_only=True)
class Synchronization:
    """How replicas stay in step. What a method has no use for is None."""

    method: str = ALL_REDUCE
    servers: int | None = None
    every_steps: int | None = None
    synchronous_steps: int | None = None
    global_sync_every_steps: int | None = None
    max_staleness: int | None = None
    outer_learning_rate: float | None = None
    outer_momentum: float | None = None
    fragments: int | None = None
    static_graph: bool = False
    """Every step uses the same parameters in the same order."""
    bucket_megabytes: int | None = None
    """Gradients that go round together are at most so large."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Compression:
    """Send fewer bytes."""

    method: str = NONE
    error_feedback: bool = True
    rank: int | None = None
    ratio: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Privacy:
    """Differentially private training."""

    unit: str = SAMPLE
    """What hides: one sample, or all that one rank trains on."""
    noise_multiplier: float
    max_grad_norm: float
    delta: float | None = None
    """None: what is usual for as many as there are to hide."""
    target_epsilon: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StrategyConfig:
    """The whole of it; the defaults are plain data parallel training in single precision."""

    parallelism: Parallelism = field(default_factory=Parallelism)
    synchronization: Synchronization = field(default_factory=Synchronization)
    compression: Compression = field(default_factory=Compression)
    privacy: Privacy | None = None
    precision: str = "fp32"
    accumulate: int = 1
    """Microbatches per step, one after the other, before gradients are exchanged."""
    max_grad_norm: float | None = None
    """Gradients of the whole model are clipped to this norm."""
    activation_checkpointing: bool = False

    @property
    def is_replicated(self) -> bool:
        """Every rank has the whole model."""
        split = self.parallelism
        return split.tensor == split.stages == 1 and split.shard == NONE

    @property
    def uses_outer_optimizer(self) -> bool:
        """Replicas exchange what they have changed, and a common model takes a step with it. Whole models can be neither compressed nor clipped."""
        method, hides_workers = self.synchronization.method, self.privacy is not None and self.privacy.unit == WORKER
        return method == "diLoCo" or (method == "modelAveraging" and (self.compression.method != NONE or hides_workers))

    @property
    def home(self) -> str | None:
        """module:class of the technique; None: no such method. Where ranks have no whole model, that decides; stages may be cut in turn."""
        split, in_step = self.parallelism, self.synchronization.method == ALL_REDUCE
        if self.synchronization.method not in METHODS:
            return None
        cut = "Pipeline" if split.stages > 1 else "Shard" if split.shard != NONE else "Tensor"
        served = self.synchronization.method == "parameterServer"
        if self.privacy is not None:
            if self.privacy.unit == WORKER:
                return PRIVATE.format("_averaging:PrivateAveraging" if self.is_replicated else f"_apart:Private{cut}")
            if served:
                return PRIVATE.format(
                    "_served:PrivateServed" if self.is_replicated else f"_parts_served:Private{cut}Served"
                )
            whole, alone = self.is_replicated, not in_step
            module = ("" if whole else "_parts") + ("_alone" if alone else "")
            return PRIVATE.format(f"{module}:Private{'' if whole else cut}{'Alone' if alone else ''}")
        if self.is_replicated:
            return METHODS["diLoCo" if self.uses_outer_optimizer else self.synchronization.method]
        return CUTS[cut] if in_step else (SERVED if served else APART).format(cut)


def strategy_from_json(raw: Mapping[str, Any]) -> StrategyConfig:
    """Rebuild it from plain values. Raises TypeError for unknown names: operator and image differ in version."""
    found = dict(raw)
    if "parallelism" in found:
        parts = found["parallelism"]
        found["parallelism"] = Parallelism(**{**parts, "split": tuple(parts.get("split", ()))})
    if "synchronization" in found:
        found["synchronization"] = Synchronization(**found["synchronization"])
    if "compression" in found:
        found["compression"] = Compression(**found["compression"])
    if found.get("privacy") is not None:
        found["privacy"] = Privacy(**found["privacy"])
    return StrategyConfig(**found)

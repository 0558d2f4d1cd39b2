"""`spec.strategy` as the ranks receive it, and the registry of synchronization methods.

The operator builds a `StrategyConfig` from the job, and each rank passes it to `make_strategy`. Implementations are
named by import path here, because the operator and the agent need this module but must not import torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any

NONE = "none"
ALL_REDUCE = "allReduce"
PARAMETER_SERVER = "parameterServer"
MODEL_AVERAGING = "modelAveraging"
DILOCO = "diLoCo"
SAMPLE, WORKER = "sample", "worker"
"""The values of `privacy.unit`."""
DEFAULT_GLOBAL_SYNC_STEPS = 50
"""The default number of steps between the sync points of asyncRing and gossip, at which waiting costs little."""


@dataclass(frozen=True, slots=True)
class SyncMethod:
    """An entry of `METHODS`.

    Attributes:
        synchronizer: The `Synchronizer` subclass, as "module:Class".
        compression: Whether the class implements `spec.strategy.compression`. If not, the combination is rejected.
    """

    synchronizer: str
    compression: bool = False


METHODS: Mapping[str, SyncMethod] = MappingProxyType({
    ALL_REDUCE: SyncMethod("disttrain_runtime.task.strategies.sync.all_reduce:AllReduce", compression=True),
    PARAMETER_SERVER: SyncMethod(
        "disttrain_runtime.task.strategies.sync.parameter_server.synchronizer:ParameterServer", compression=True
    ),
    MODEL_AVERAGING: SyncMethod(
        "disttrain_runtime.task.strategies.sync.model_averaging:ModelAveraging", compression=True
    ),
    DILOCO: SyncMethod("disttrain_runtime.task.strategies.sync.diloco:DiLoCo", compression=True),
    "asyncRing": SyncMethod("disttrain_runtime.task.strategies.sync.async_ring:AsyncRing", compression=True),
    "roundRobin": SyncMethod("disttrain_runtime.task.strategies.sync.round_robin:RoundRobin", compression=True),
    "gossip": SyncMethod("disttrain_runtime.task.strategies.sync.gossip:Gossip", compression=True),
})  # fmt: skip
"""The values of `synchronization.method`. The CRD, the validation and the fork server's imports follow from it."""

PLANS: Mapping[str, str] = MappingProxyType({
    "replicated": "disttrain_runtime.task.strategies.parallel.replicated:Replicated",
    "fsdp": "disttrain_runtime.task.strategies.parallel.fsdp:FSDP",
    "tensor": "disttrain_runtime.task.strategies.parallel.tensor:TensorParallel",
    "pipeline": "disttrain_runtime.task.strategies.parallel.pipeline.plan:Pipeline",
})  # fmt: skip
"""The `ParallelPlan` subclasses, as "module:Class"."""

SCRIPT_METHODS = (ALL_REDUCE, MODEL_AVERAGING, DILOCO)
"""The values of `synchronization.method` that a job with a command can have."""
SCRIPT_STRATEGY = "disttrain_runtime.task.strategies.script.strategy:DDPStrategy"
"""The class that applies them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parallelism:
    """How one replica of the model is spread over ranks. The data-parallel axis takes the remaining ranks.

    Attributes:
        tensor: The number of ranks that compute each layer together.
        sequence: Whether the tensor-parallel ranks also divide the sequences between the sharded layers.
        stages: The number of pipeline stages.
        schedule: The order of the pipeline's forward and backward passes.
        microbatches: The number of microbatches per step of a pipeline, or None for the default.
        split: The names of the modules that begin a stage. If empty, stages are balanced by measured time.
        shard: The FSDP mode: "none", "full" or "hybrid".
    """

    tensor: int = 1
    sequence: bool = False
    stages: int = 1
    schedule: str = "1f1b"
    microbatches: int | None = None
    split: tuple[str, ...] = ()
    shard: str = NONE


@dataclass(frozen=True, slots=True, kw_only=True)
class Synchronization:
    """How replicas stay in agreement. None selects the method's default; the CRD describes each field."""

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
    bucket_megabytes: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Compression:
    """How the messages between replicas are compressed. `rank` applies to powerSGD and `ratio` to topK."""

    method: str = NONE
    error_feedback: bool = True
    rank: int | None = None
    ratio: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Privacy:
    """Settings for differentially private training.

    Attributes:
        unit: The unit of privacy: one sample, or all the data of one worker.
        noise_multiplier: The standard deviation of the noise, divided by `max_grad_norm`.
        max_grad_norm: The norm to which each unit's contribution is clipped.
        delta: The δ of the guarantee, or None to derive it from the number of units.
        target_epsilon: The budget at which training ends, if any.
    """

    unit: str = SAMPLE
    noise_multiplier: float
    max_grad_norm: float
    delta: float | None = None
    target_epsilon: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StrategyConfig:
    """A job's strategy. The defaults select plain data-parallel training in single precision.

    Attributes:
        accumulate: The number of microbatches whose gradients are accumulated in each step.
        max_grad_norm: The norm to which the gradient of the whole model is clipped.
    """

    parallelism: Parallelism = field(default_factory=Parallelism)
    synchronization: Synchronization = field(default_factory=Synchronization)
    compression: Compression = field(default_factory=Compression)
    privacy: Privacy | None = None
    precision: str = "fp32"
    accumulate: int = 1
    max_grad_norm: float | None = None
    activation_checkpointing: bool = False

    @property
    def is_default(self) -> bool:
        """Whether the job has asked for nothing but plain data parallelism."""
        return self.compression.method == NONE and replace(self, compression=Compression()) == StrategyConfig()

    def describe_methods(self) -> str:
        """Return the methods that replace the plain all-reduce, such as "diLoCo with topK", or an empty string."""
        names = self.synchronization.method, self.compression.method
        return " with ".join(name for name in names if name not in (ALL_REDUCE, NONE))

    @property
    def is_replicated(self) -> bool:
        """Whether every rank holds the whole model."""
        return self.parallelism.tensor == self.parallelism.stages == 1 and self.parallelism.shard == NONE

    @property
    def uses_outer_optimizer(self) -> bool:
        """Whether replicas exchange parameter deltas, which an outer optimizer applies to a global model.

        Model averaging does this too if it must compress or clip, because neither works on whole parameters.
        """
        needs_deltas = self.compression.method != NONE or (self.privacy is not None and self.privacy.unit == WORKER)
        method = self.synchronization.method
        return method == DILOCO or (method == MODEL_AVERAGING and needs_deltas)

    @property
    def synchronizer_class(self) -> str:
        """The synchronizer, as "module:Class". The method must be in `METHODS`."""
        return METHODS[DILOCO if self.uses_outer_optimizer else self.synchronization.method].synchronizer

    @property
    def plan_class(self) -> str:
        """The parallel plan, as "module:Class". A pipeline applies FSDP and tensor parallelism to its stages."""
        if self.parallelism.stages > 1:
            return PLANS["pipeline"]
        if self.parallelism.shard != NONE:
            return PLANS["fsdp"]
        return PLANS["tensor" if self.parallelism.tensor > 1 else "replicated"]


def runtime_modules(config: StrategyConfig) -> tuple[str, ...]:
    """Return the modules that `make_strategy` imports for this configuration, so the fork server can preload them."""
    if config.synchronization.method not in METHODS:
        return ()  # The rank reports the error.
    modules = [path.partition(":")[0] for path in (config.plan_class, config.synchronizer_class)]
    if config.privacy is not None and config.privacy.unit == WORKER:
        modules.append("disttrain_runtime.task.strategies.privacy.dp_fedavg")
    elif config.privacy is not None:
        modules.append("disttrain_runtime.task.strategies.privacy.dp_sgd")
    return tuple(modules)


def strategy_from_json(raw: Mapping[str, Any]) -> StrategyConfig:
    """Build a `StrategyConfig` from parsed JSON.

    Raises:
        TypeError: A field is unknown.
    """
    fields = dict(raw)
    if "parallelism" in fields:
        parallelism = fields["parallelism"]
        fields["parallelism"] = Parallelism(**{**parallelism, "split": tuple(parallelism.get("split", ()))})
    if "synchronization" in fields:
        fields["synchronization"] = Synchronization(**fields["synchronization"])
    if "compression" in fields:
        fields["compression"] = Compression(**fields["compression"])
    if fields.get("privacy") is not None:
        fields["privacy"] = Privacy(**fields["privacy"])
    return StrategyConfig(**fields)

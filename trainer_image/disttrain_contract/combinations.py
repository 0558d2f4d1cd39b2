"""The combinations of `spec.strategy` settings that are rejected, each with its reason.

Every rule is stated once, as data. Ranks evaluate the rules with `validation_errors`, and `disttrain_api.strategy`
translates them to CEL, so that the API server rejects the same jobs when they are applied.

Rules that need arithmetic are next to their fields in `disttrain_api.strategy`. Rules that depend on the number of
ranks are in `disttrain_api.spec`, and `world_size_errors` repeats them for runs without a cluster.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from disttrain_contract.strategy import (
    ALL_REDUCE,
    DEFAULT_GLOBAL_SYNC_STEPS,
    DILOCO,
    METHODS,
    MODEL_AVERAGING,
    NONE,
    PARAMETER_SERVER,
    SAMPLE,
    SCRIPT_METHODS,
    WORKER,
    StrategyConfig,
)


def get_field(config: StrategyConfig, field: str) -> Any:
    """Return a field by its path in `spec.strategy`, such as "parallelism.pipeline.stages", or None if it is unset."""
    value: Any = config
    for name in re.sub("([A-Z])", r"_\1", field.replace("pipeline.", "")).lower().split("."):
        value = getattr(value, name, None)
    return value


@dataclass(frozen=True, slots=True)
class FieldIn:
    """The condition that a field is set to one of `values` or, if `negated`, to any other value."""

    field: str
    values: tuple[Any, ...]
    negated: bool = False

    def matches(self, config: StrategyConfig) -> bool:
        """Return whether the condition holds. It never does for an unset field."""
        value = get_field(config, self.field)
        return value is not None and (value in self.values) != self.negated


@dataclass(frozen=True, slots=True)
class FieldAtLeast:
    """The condition that a field is at least as large as the field `bound`. Unset fields take `defaults`."""

    field: str
    bound: str
    defaults: tuple[int, int]

    def matches(self, config: StrategyConfig) -> bool:
        """Return whether the condition holds."""
        value = get_field(config, self.field)
        bound = get_field(config, self.bound)
        return bool((value or self.defaults[0]) >= (bound or self.defaults[1]))


Clause = tuple[FieldIn | FieldAtLeast, ...]
"""Conditions of which at least one must hold."""


@dataclass(frozen=True, slots=True)
class Conflict:
    """A rule that rejects a strategy if all of its clauses hold."""

    clauses: tuple[Clause, ...]
    reason: str

    def matches(self, config: StrategyConfig) -> bool:
        """Return whether the rule rejects this strategy."""
        return all(any(condition.matches(config) for condition in clause) for clause in self.clauses)


def one_of(field: str, *values: str | int) -> Clause:
    """Return the clause that a field has one of these values."""
    return (FieldIn(field, values),)


def none_of(field: str, *values: str | int) -> Clause:
    """Return the clause that a field is set, but to none of these values."""
    return (FieldIn(field, values, negated=True),)


def given(*fields: str) -> Clause:
    """Return the clause that at least one of these fields differs from its default."""
    return tuple(FieldIn(field, (get_field(StrategyConfig(), field),), negated=True) for field in fields)


def reject(*clauses: Clause, because: str) -> Conflict:
    """Return a rule. The reason should name the fields, the cause and the fix."""
    return Conflict(clauses, because)


METHOD = "synchronization.method"
COMPRESSION = "compression.method"
SHARDED = given("parallelism.tensor", "parallelism.pipeline.stages", "parallelism.shard")
FULLY_SHARDED = one_of("parallelism.shard", "full")
DDP_OPTIONS = given("synchronization.staticGraph", "synchronization.bucketMegabytes")
HALF_PRECISION_CODEC = one_of(COMPRESSION, "fp16", "bf16")
LOSSY_CODEC = one_of(COMPRESSION, "powerSGD", "topK")
PRIVACY = given("privacy.unit")
SAMPLE_PRIVACY = one_of("privacy.unit", SAMPLE)
WORKER_PRIVACY = one_of("privacy.unit", WORKER)

CONFLICTS = (
    reject(
        one_of("parallelism.pipeline.stages", 1),
        given("parallelism.pipeline.schedule", "parallelism.pipeline.microbatches"),
        because="parallelism.pipeline with one stage is not a pipeline, so schedule and microbatches have no effect. "
        "Set stages to 2 or more, or remove pipeline and use accumulate to split batches.",
    ),
    reject(
        given("parallelism.sequence"),
        one_of("parallelism.tensor", 1),
        because="parallelism.sequence divides sequences over the tensor-parallel ranks. Set tensor to 2 or more.",
    ),
    reject(
        given("synchronization.everySteps"),
        one_of(METHOD, ALL_REDUCE, PARAMETER_SERVER),
        because="synchronization.everySteps is for methods that exchange parameters (modelAveraging, diLoCo, "
        "roundRobin, asyncRing, gossip). allReduce and parameterServer exchange gradients in every step.",
    ),
    reject(
        given("synchronization.maxStaleness"),
        none_of(METHOD, PARAMETER_SERVER, "asyncRing"),
        because="synchronization.maxStaleness is for parameterServer and asyncRing. The other methods never use stale "
        "values.",
    ),
    reject(
        given("synchronization.servers"),
        none_of(METHOD, PARAMETER_SERVER),
        because="synchronization.servers is for parameterServer.",
    ),
    reject(
        given("synchronization.synchronousSteps"),
        none_of(METHOD, MODEL_AVERAGING),
        because="synchronization.synchronousSteps is for modelAveraging, where it counts the steps before replicas "
        "begin to train independently.",
    ),
    reject(
        given("synchronization.globalSyncEverySteps"),
        none_of(METHOD, "asyncRing", "gossip"),
        because="synchronization.globalSyncEverySteps is for asyncRing and gossip. With the other methods, everySteps "
        "sets how often all replicas synchronize.",
    ),
    reject(
        one_of(METHOD, "asyncRing", "gossip"),
        (
            FieldAtLeast(
                "synchronization.everySteps", "synchronization.globalSyncEverySteps", (1, DEFAULT_GLOBAL_SYNC_STEPS)
            ),
        ),
        because="synchronization.everySteps (1 if unset) must be less than globalSyncEverySteps "
        f"({DEFAULT_GLOBAL_SYNC_STEPS} if unset), because asyncRing and gossip exchange parameters between "
        "global synchronizations. To synchronize globally every time, choose modelAveraging.",
    ),
    reject(
        DDP_OPTIONS,
        none_of(METHOD, ALL_REDUCE),
        because="synchronization.staticGraph and bucketMegabytes are for allReduce. They control the reduction during "
        "the backward pass, and the other methods communicate after it.",
    ),
    reject(
        given("synchronization.outerLearningRate", "synchronization.outerMomentum", "synchronization.fragments"),
        none_of(METHOD, DILOCO),
        because="synchronization.outerLearningRate, outerMomentum and fragments are for diLoCo.",
    ),
    reject(
        given("compression.rank"),
        none_of(COMPRESSION, "powerSGD"),
        because="compression.rank is for powerSGD.",
    ),
    reject(
        given("compression.ratio"),
        none_of(COMPRESSION, "topK"),
        because="compression.ratio is for topK.",
    ),
    reject(
        FULLY_SHARDED,
        none_of(METHOD, ALL_REDUCE),
        because="parallelism.shard: full makes all ranks one replica, so this synchronization.method has no other "
        "replica to synchronize with. Use shard: hybrid, which makes each worker a replica.",
    ),
    reject(
        DDP_OPTIONS,
        SHARDED,
        because="synchronization.staticGraph and bucketMegabytes need the whole model on every rank. Remove them when "
        "using parallelism.tensor, pipeline or shard.",
    ),
    reject(
        DDP_OPTIONS,
        PRIVACY,
        because="synchronization.staticGraph and bucketMegabytes control the reduction during the backward pass, but "
        "with privacy gradients are reduced only after clipping and noise. Remove them.",
    ),
    reject(
        given("synchronization.bucketMegabytes"),
        LOSSY_CODEC,
        because="compression powerSGD and topK send all gradients in one message, which "
        "synchronization.bucketMegabytes would only split up. Remove bucketMegabytes.",
    ),
    reject(
        SAMPLE_PRIVACY,
        one_of(METHOD, PARAMETER_SERVER),
        none_of("synchronization.maxStaleness", 0),
        because="privacy.unit sample reuses the noise of a step that is repeated after a failure, so the step must be "
        "reproducible. With maxStaleness its result depends on timing. Remove maxStaleness.",
    ),
    reject(
        SAMPLE_PRIVACY,
        none_of(METHOD, ALL_REDUCE, PARAMETER_SERVER, MODEL_AVERAGING),
        because="privacy.unit sample reuses the noise of a step that is repeated after a failure, so the step must be "
        "reproducible, or the two results would reveal what the noise hides. With this synchronization.method "
        "each rank has state of its own, which a resize does not keep exactly. Choose modelAveraging, "
        "allReduce or parameterServer.",
    ),
    reject(
        WORKER_PRIVACY,
        none_of(METHOD, MODEL_AVERAGING, DILOCO, "gossip", "asyncRing", "roundRobin"),
        because="privacy.unit worker adds noise to the changes that workers exchange after local steps. Choose "
        "synchronization.method modelAveraging or diLoCo, or privacy.unit sample.",
    ),
    reject(
        WORKER_PRIVACY,
        one_of(METHOD, "gossip"),
        because="privacy.unit worker cannot be combined with gossip. Pairs mix their models before any noise is "
        "added, so clipping does not bound one worker's influence on the others. Choose modelAveraging or "
        "diLoCo.",
    ),
    reject(
        WORKER_PRIVACY,
        one_of(METHOD, "asyncRing"),
        because="privacy.unit worker cannot be combined with asyncRing. The contents of a round depend on timing, so "
        "a round that is repeated after a failure would differ but have the same noise, which would reveal "
        "what the noise hides. Choose modelAveraging or diLoCo.",
    ),
    reject(
        WORKER_PRIVACY,
        one_of(METHOD, "roundRobin"),
        because="privacy.unit worker cannot be combined with roundRobin. A checkpoint would hold each worker's "
        "progress since its last turn without noise. Choose modelAveraging or diLoCo.",
    ),
    reject(
        WORKER_PRIVACY,
        none_of("synchronization.fragments", 1),
        because="privacy.unit worker needs the whole model to be exchanged at once. With synchronization.fragments a "
        "checkpoint would hold each worker's own progress without noise. Remove fragments.",
    ),
    reject(
        PRIVACY,
        given(COMPRESSION),
        because="privacy cannot be combined with compression. Clipping bounds what one sample or worker adds to a "
        "sum, but a rank's compression error depends on all of its data. Remove compression.",
    ),
    reject(
        SAMPLE_PRIVACY,
        SHARDED,
        because="privacy.unit sample (DP-SGD) needs the whole model on every rank, so it cannot be combined with "
        "parallelism.tensor, pipeline or shard. Remove parallelism, and use accumulate to save memory. For a sharded "
        "model, use privacy.unit worker (DP-FedAvg), which protects all the data of a worker, with "
        "synchronization.method diLoCo, and with shard hybrid over the processesPerWorker of each worker.",
    ),
    reject(
        PRIVACY,
        one_of("precision", "fp16"),
        because="privacy cannot be combined with precision fp16, whose loss scale depends on the data and has no "
        "noise. Use fp32 or bf16.",
    ),
    reject(
        LOSSY_CODEC,
        FULLY_SHARDED,
        because="compression powerSGD and topK need error feedback, whose residual would put a whole model on "
        "every rank and defeat parallelism.shard: full. Use shard: hybrid, or fp16 or bf16 with "
        "errorFeedback: false.",
    ),
    reject(
        HALF_PRECISION_CODEC,
        one_of("compression.errorFeedback", True),
        FULLY_SHARDED,
        because="The residual of error feedback would put a whole model on every rank and defeat parallelism.shard: "
        "full. Set compression.errorFeedback to false, or use shard: hybrid.",
    ),
    reject(
        given("parallelism.pipeline.stages"),
        given("accumulate"),
        because="A pipeline already accumulates gradients over its microbatches. Set pipeline.microbatches and remove "
        "accumulate.",
    ),
    reject(
        given(COMPRESSION),
        none_of(METHOD, *(name for name, method in METHODS.items() if method.compression)),
        because="This synchronization.method does not support compression. Remove compression, or choose another "
        "method.",
    ),
)

SCRIPT_CONFLICTS = (
    reject(
        SHARDED,
        because="strategy.parallelism needs spec.entrypoint, because only a Task lets the runtime split its model. "
        "Remove it, or shard the model in the script.",
    ),
    reject(
        none_of(METHOD, *SCRIPT_METHODS),
        because="This strategy.synchronization.method needs spec.entrypoint. With a command, choose modelAveraging, "
        "diLoCo or allReduce.",
    ),
    reject(
        none_of("synchronization.fragments", 1),
        because="strategy.synchronization.fragments needs spec.entrypoint. Remove it, which sends the same bytes.",
    ),
    reject(
        (*DDP_OPTIONS, *given("precision", "accumulate", "maxGradNorm", "activationCheckpointing")),
        because="strategy.precision, accumulate, maxGradNorm, activationCheckpointing, staticGraph and bucketMegabytes "
        "need spec.entrypoint, because a command has its own training step. Set them in the script.",
    ),
)
"""The further rules for a job with a command. Privacy has its own rule in `disttrain_api.spec`."""

TOO_MANY_SERVERS = (
    "synchronization.servers is larger than the world size, and each server is one of the ranks. Use fewer "
    "servers, or remove the field to make every rank a server"
)
NO_REPLICAS = (
    "parallelism.tensor × pipeline.stages uses all ranks, so there are no replicas to shard over with shard: full, or "
    "to compress gradients between. Remove shard and compression, or add ranks"
)


def validation_errors(config: StrategyConfig) -> list[str]:
    """Return the reason of every rule that rejects this strategy."""
    return [conflict.reason for conflict in CONFLICTS if conflict.matches(config)]


def script_errors(config: StrategyConfig) -> list[str]:
    """Return the reason of every rule that rejects this strategy for a job with a command."""
    return [conflict.reason for conflict in (*CONFLICTS, *SCRIPT_CONFLICTS) if conflict.matches(config)]


def world_size_errors(config: StrategyConfig, ranks: int) -> list[str]:
    """Return why this strategy cannot run on this many ranks. A single rank may try out a data-parallel strategy."""
    parallelism = config.parallelism
    errors = []
    if (config.synchronization.servers or 0) > ranks:
        errors.append(TOO_MANY_SERVERS)
    needs_replicas = parallelism.shard == "full" or config.compression.method != NONE
    if needs_replicas and 1 < parallelism.tensor * parallelism.stages == ranks:
        errors.append(NO_REPLICAS)
    return errors

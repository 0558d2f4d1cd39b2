"""What makes no sense together in a strategy, and why. Said once: ranks ask `validation_errors`, and the API server is told the same in CEL.

Rules that compute (fragments, microbatches, cuts) stand with their fields in `disttrain.api.strategy`, and those that count ranks in
`disttrain.api.spec`: `world_size_errors` says the same to runs without a cluster.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from disttrain_contract.strategy import ALL_REDUCE, DEFAULT_GLOBAL_SYNC_STEPS, NONE, SAMPLE, WORKER, StrategyConfig


def value(config: StrategyConfig, field: str) -> Any:
    """Of a field by its name in `spec.strategy`, such as parallelism.pipeline.stages; None if it has none."""
    found: Any = config
    for name in re.sub("([A-Z])", r"_\1", field.replace("pipeline.", "")).lower().split("."):
        found = getattr(found, name, None)
    return found


@dataclass(frozen=True, slots=True)
class Choice:
    """A field has one of these values; with `other` it has any but these. Without a value it has neither."""

    field: str
    values: tuple[Any, ...]
    other: bool = False

    def made(self, config: StrategyConfig) -> bool:
        """Whether this strategy has it so."""
        found = value(config, self.field)
        return found is not None and (found in self.values) != self.other


@dataclass(frozen=True, slots=True)
class Reached:
    """A number is as large as another one, or larger."""

    field: str
    other: str
    usual: tuple[int, int]
    """What the two are if nothing is said."""

    def made(self, config: StrategyConfig) -> bool:
        """Whether this strategy has it so."""
        one, other = (value(config, f) or u for f, u in zip((self.field, self.other), self.usual, strict=True))
        return bool(one >= other)


@dataclass(frozen=True, slots=True)
class Refusal:
    """Groups of choices: what is chosen from all of them at once is refused."""

    groups: tuple[tuple[Choice | Reached, ...], ...]
    reason: str

    def holds(self, config: StrategyConfig) -> bool:
        """Something of each group is chosen."""
        return all(any(choice.made(config) for choice in group) for group in self.groups)


def one_of(field: str, *values: str | int) -> tuple[Choice, ...]:
    """A group: the field has one of these values."""
    return (Choice(field, values),)


def none_of(field: str, *values: str | int) -> tuple[Choice, ...]:
    """A group: it has another one."""
    return (Choice(field, values, other=True),)


def given(*fields: str) -> tuple[Choice, ...]:
    """A group: one of the fields is not as it would be if nothing were said."""
    return tuple(Choice(field, (value(StrategyConfig(), field),), other=True) for field in fields)


def refuse(*groups: tuple[Choice | Reached, ...], because: str) -> Refusal:
    """The reason is a whole sentence that says what to do."""
    return Refusal(groups, because)


METHOD, COMPRESSION = "synchronization.method", "compression.method"
SPLIT = given("parallelism.tensor", "parallelism.pipeline.stages", "parallelism.shard")
"""No rank has the whole model."""
WHOLE = (one_of("parallelism.tensor", 1), one_of("parallelism.pipeline.stages", 1), one_of("parallelism.shard", NONE))
"""Each has it: three groups."""
HALF = one_of(COMPRESSION, "fp16", "bf16")
"""Numbers of half the width."""
BUCKETS = given("synchronization.staticGraph", "synchronization.bucketMegabytes")
BY_SAMPLE, BY_WORKER = one_of("privacy.unit", SAMPLE), one_of("privacy.unit", WORKER)
JUDGED = (ALL_REDUCE, "parameterServer", "modelAveraging", "diLoCo", "roundRobin", "asyncRing", "gossip")
"""Methods of which single lines say what they do not go with. Another one is refused cut models, compression and privacy of samples until those
lines name it: `StrategyConfig.home` would give it to a class that takes it for a method it knows."""

REFUSALS = (
    refuse(one_of("parallelism.pipeline.stages", 1), given("parallelism.pipeline.schedule", "parallelism.pipeline.microbatches"), because="parallelism.pipeline with one stage is no pipeline, and has no use for schedule and microbatches: set stages to 2 or more, or leave pipeline out (accumulate cuts batches into parts)"),
    refuse(given("parallelism.sequence"), one_of("parallelism.tensor", 1), because="parallelism.sequence divides sequences over the ranks that share layers: set tensor to 2 or more"),
    refuse(given("synchronization.everySteps"), one_of(METHOD, ALL_REDUCE, "parameterServer"), because="synchronization.everySteps is for methods that exchange parameters (modelAveraging, diLoCo, roundRobin, asyncRing, gossip): allReduce and parameterServer exchange gradients in every step"),
    refuse(given("synchronization.maxStaleness"), none_of(METHOD, "parameterServer", "asyncRing"), because="synchronization.maxStaleness is for parameterServer and asyncRing: the other methods never use an old value"),
    refuse(given("synchronization.servers"), none_of(METHOD, "parameterServer"), because="synchronization.servers is for parameterServer"),
    refuse(given("synchronization.synchronousSteps"), none_of(METHOD, "modelAveraging"), because="synchronization.synchronousSteps is for modelAveraging: the steps before replicas begin to train alone"),
    refuse(given("synchronization.globalSyncEverySteps"), none_of(METHOD, "asyncRing", "gossip"), because="synchronization.globalSyncEverySteps is for asyncRing and gossip: with the other methods everySteps says when all replicas meet"),
    refuse(one_of(METHOD, "asyncRing", "gossip"), (Reached("synchronization.everySteps", "synchronization.globalSyncEverySteps", (1, DEFAULT_GLOBAL_SYNC_STEPS)),), because=f"synchronization.everySteps (1 if unset) must be less than globalSyncEverySteps ({DEFAULT_GLOBAL_SYNC_STEPS} if unset): asyncRing and gossip exchange between two meetings, and there would be nothing but meetings; for that choose modelAveraging"),
    refuse(BUCKETS, none_of(METHOD, ALL_REDUCE), because="synchronization.staticGraph and bucketMegabytes are for allReduce: they say how gradients go round while the backward pass still computes, and the other methods send what they send behind it"),
    refuse(given("synchronization.outerLearningRate", "synchronization.outerMomentum", "synchronization.fragments"), none_of(METHOD, "diLoCo"), because="synchronization.outerLearningRate, outerMomentum and fragments are for diLoCo"),
    refuse(given("compression.rank"), none_of(COMPRESSION, "powerSGD"), because="compression.rank is for powerSGD"),
    refuse(given("compression.ratio"), none_of(COMPRESSION, "topK"), because="compression.ratio is for topK"),
    refuse(one_of("parallelism.shard", "full"), none_of(METHOD, ALL_REDUCE), because="parallelism.shard: full makes one replica of all ranks, and there is nobody left to average with: take shard: hybrid, which makes one of each worker"),
    refuse(BUCKETS, SPLIT, because="synchronization.staticGraph and bucketMegabytes are for gradients of a whole model on every rank: with parallelism.tensor, pipeline or shard leave them out"),
    refuse(BUCKETS, given("privacy.unit"), because="synchronization.staticGraph and bucketMegabytes are for gradients that go round while the backward pass still computes, and with privacy they wait for their noise: leave them out"),
    refuse(given("synchronization.bucketMegabytes"), one_of(COMPRESSION, "powerSGD", "topK", "sign"), because="compression powerSGD, topK and sign wait for all gradients and send them as one: synchronization.bucketMegabytes would only make more messages of them, leave it out"),
    refuse(BY_SAMPLE, one_of(METHOD, "parameterServer"), none_of("synchronization.maxStaleness", 0), *WHOLE, because="steps that are run again after a failure have the same noise, so with privacy of single samples (privacy.unit sample) they must be the same steps, and with maxStaleness the clock decides what they compute: leave maxStaleness out"),
    refuse(BY_SAMPLE, one_of(METHOD, "diLoCo", "roundRobin", "asyncRing", "gossip"), because="steps that are run again after a failure have the same noise, so with privacy of single samples (privacy.unit sample) they must be the same steps, or both together show what the noise hides; with this synchronization.method a rank takes something of its own along when it dies, and they are not: choose modelAveraging"),
    refuse(BY_WORKER, none_of(METHOD, "modelAveraging", "diLoCo", "gossip", "asyncRing", "roundRobin"), because="privacy.unit worker adds noise to what workers exchange after steps of their own: choose synchronization.method modelAveraging or diLoCo, or privacy.unit sample"),
    refuse(BY_WORKER, one_of(METHOD, "gossip"), because="privacy.unit worker and gossip exclude each other: pairs mix their models before any noise is added, so what one worker learnt changes what all others learn, and clipping bounds none of it"),
    refuse(BY_WORKER, one_of(METHOD, "asyncRing"), because="privacy.unit worker and asyncRing exclude each other: the clock decides what goes into a round, so a round that is run again after a failure would be another one with the same noise, and the two together would show what the noise hides"),
    refuse(BY_WORKER, one_of(METHOD, "roundRobin"), because="privacy.unit worker and roundRobin exclude each other: a checkpoint holds what each worker has learnt since its last turn, and no noise was added to that"),
    refuse(BY_WORKER, none_of("synchronization.fragments", 1), because="privacy.unit worker needs the whole model exchanged at once: with synchronization.fragments a checkpoint holds what each worker has learnt alone, and no noise was added to that; leave fragments out"),
    refuse(given("privacy.unit"), given(COMPRESSION), because="privacy and compression exclude each other: clipping bounds what one sample or worker adds to a sum, and what each rank's part loses on its way there depends on all of its data; leave compression out"),
    refuse(BY_SAMPLE, SPLIT, one_of("precision", "bf16"), because="where a model is split, privacy knows a sample's norm before its gradient is made, and with precision bf16 that is rounded and may be longer: use fp32"),
    refuse(given("privacy.unit"), one_of("precision", "fp16"), because="the scale of fp16 follows from the data and has no noise: with privacy use fp32 or bf16"),
    refuse(one_of(COMPRESSION, "powerSGD", "topK", "sign"), one_of("parallelism.shard", "full"), because="compression powerSGD, topK and sign need error feedback, and what they leave for later would be a whole model on every rank, which parallelism.shard: full is there to spare: take shard: hybrid, or fp16 or bf16 with errorFeedback false"),
    refuse(HALF, one_of("compression.errorFeedback", True), one_of("parallelism.shard", "full"), because="what error feedback leaves for later would be a whole model on every rank, which parallelism.shard: full is there to spare: set compression.errorFeedback to false, or take shard: hybrid"),
    refuse(given("parallelism.pipeline.stages"), given("accumulate"), because="a pipeline accumulates over its microbatches: set pipeline.microbatches and leave accumulate out"),
    refuse(SPLIT, none_of(METHOD, *JUDGED), because="this synchronization.method is made for a whole model on every rank: leave parallelism.tensor, pipeline and shard out, or choose another method"),
    refuse(given(COMPRESSION), none_of(METHOD, *JUDGED), because="this synchronization.method sends everything in full: leave compression out, or choose another method"),
    refuse(BY_SAMPLE, none_of(METHOD, *JUDGED), because="this synchronization.method neither clips the gradients of single samples nor adds noise to them: leave privacy out, or choose allReduce or modelAveraging"),
)  # fmt: skip


def validation_errors(config: StrategyConfig) -> list[str]:
    """Why this strategy would not do what it says; empty: nothing is wrong."""
    return [refusal.reason for refusal in REFUSALS if refusal.holds(config)]


TOO_MANY_SERVERS = "synchronization.servers is more than there are ranks, and each server is one of them: choose fewer servers, or leave it out, and all ranks are"
NO_REPLICAS = "parallelism.tensor × pipeline.stages takes all ranks, so the model has no replicas over which shard: full could cut it, or between which compression could make gradients smaller: leave shard and compression out, or add ranks"  # fmt: skip


def world_size_errors(config: StrategyConfig, ranks: int) -> list[str]:
    """What this strategy asks for and so many ranks cannot do. One rank alone may try what is made for many."""
    split = config.parallelism
    grid = split.tensor * split.stages
    among_replicas = split.shard == "full" or config.compression.method != NONE
    found = {
        TOO_MANY_SERVERS: (config.synchronization.servers or 0) > ranks,
        NO_REPLICAS: among_replicas and grid > 1 and grid == ranks,
    }
    return [reason for reason, holds in found.items() if holds]

"""`spec.strategy`: how the work is spread over ranks. What makes no sense together is refused when applied: `disttrain_contract.combinations`."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import ConfigDict, Field

from disttrain.api.schema import ApiModel, Rule, only, rules
from disttrain_contract.combinations import REFUSALS, Choice, Reached, Refusal
from disttrain_contract.strategy import ALL_REDUCE, METHODS, StrategyConfig

if TYPE_CHECKING:
    Method = str  # a type checker reads no table
else:
    Method = Literal[tuple(METHODS)]


class Pipeline(ApiModel):
    """Split the model's layers over ranks."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule("!has(self.split) || size(self.split) == self.stages * (self.schedule in ['interleaved1f1b', 'zeroBubble'] ? 2 : 1) - 1", "pipeline.split names the layer at each cut: stages - 1 of them, or 2 × stages - 1 with schedule interleaved1f1b or zeroBubble, which give each rank two runs of layers"),
            Rule("!has(self.microbatches) || self.schedule != '1f1b' || self.microbatches >= self.stages", "schedule 1f1b has a microbatch on every stage at once: set pipeline.microbatches to pipeline.stages or more, or leave it out"),
            Rule("!has(self.microbatches) || self.schedule != 'interleaved1f1b' || self.microbatches < self.stages || self.microbatches % (self.microbatches / self.stages) == 0", "schedule interleaved1f1b goes in microbatches / stages rounds (rounded down), and each has equally many microbatches: make pipeline.microbatches a multiple of pipeline.stages, or leave it out"),
        )
    )  # fmt: skip

    stages: int = Field(ge=1, le=1024, description="Number of stages.")
    schedule: Literal["gpipe", "1f1b", "interleaved1f1b", "zeroBubble"] = Field(
        "1f1b", description="Order of forward and backward passes."
    )
    microbatches: int | None = Field(None, ge=1, le=1024, description="Microbatches per step; four per stage if unset.")
    split: list[Annotated[str, Field(max_length=256)]] | None = Field(
        None,
        max_length=2047,
        description="Names of the layers that begin a stage, all but the first (two runs of layers a stage with interleaved1f1b and zeroBubble); "
        "if unset, the model is cut so that the slowest stage is as fast as possible, by measured time.",
    )


class Parallelism(ApiModel):
    """Degrees of the mesh. data × tensor × pipeline.stages = world size."""

    data: int | Literal["auto"] = Field(
        "auto", description="Number of replicas; auto: what the other axes leave.", json_schema_extra=only("auto")
    )
    tensor: int = Field(1, ge=1, le=1024, description="Ranks that share each layer.")
    sequence: bool = Field(
        False,
        description="With tensor: between the layers that are cut, each of those ranks has its part of every sequence (sequence parallel): less memory.",
    )
    pipeline: Pipeline | None = Field(None, description="Split layers into stages.")
    shard: Literal["none", "full", "hybrid"] = Field(
        "none",
        description="Shard parameters, gradients and optimizer state over replicas (FSDP): full over all ranks (with pipeline: those that have the stage), hybrid over those of a worker (with pipeline: a worker is a stage).",
    )


class Synchronization(ApiModel):
    """How replicas stay in step."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule("!has(self.fragments) || self.fragments <= (has(self.everySteps) ? self.everySteps : 50)", "fragments may not be more than everySteps (50 if unset): each of them is exchanged after a step of its own"),
        )
    )  # fmt: skip

    method: Method = Field(
        ALL_REDUCE,
        description="allReduce: average gradients in every step. parameterServer: ranks that own parts of the model average, update, send back. "
        "modelAveraging: train alone, average the models every everySteps. diLoCo: the same with an outer Nesterov step. "
        "roundRobin: one rank after the other brings the common model up to date. asyncRing: parameters travel round a ring while training goes on. "
        "gossip: random pairs average.",
    )
    servers: int | None = Field(
        None, ge=1, le=64, description="parameterServer: over how many ranks the state is spread (of a model that is cut: rounded up to whole replicas); all, if unset.",
    )  # fmt: skip
    every_steps: int | None = Field(
        None, ge=1, le=100_000,
        description="Methods that exchange parameters: after this many steps. If unset: modelAveraging 8, diLoCo 50, roundRobin 4, asyncRing and gossip 1.",
    )  # fmt: skip
    synchronous_steps: int | None = Field(
        None, ge=0, description="modelAveraging: average after every one of the first steps (post-local SGD).",
    )  # fmt: skip
    global_sync_every_steps: int | None = Field(
        None, ge=1, le=100_000,
        description="asyncRing and gossip: all replicas come together after this many steps; only then is training saved, evaluated, stopped. 50 if unset.",
    )  # fmt: skip
    max_staleness: int | None = Field(
        None, ge=0, le=1024, description="How many steps an update may be on its way; 0 is synchronous. parameterServer: 0 if unset, asyncRing: 4.",
    )  # fmt: skip
    outer_learning_rate: float | None = Field(
        None, gt=0, le=10, description="diLoCo: step size of the outer optimizer; 0.7 if unset.",
    )  # fmt: skip
    outer_momentum: float | None = Field(
        None, ge=0, lt=1, description="diLoCo: Nesterov momentum of the outer optimizer; 0.9 if unset.",
    )  # fmt: skip
    fragments: int | None = Field(
        None, ge=1, le=1024, description="diLoCo: parts of the model that are exchanged one after the other (streaming).",
    )  # fmt: skip
    static_graph: bool = Field(
        False,
        description="allReduce: every step uses the same parameters in the same order, which spares DDP to find out (its static_graph). "
        "A promise of the model: where it does not hold, steps go wrong or stop with an error.",
    )
    bucket_megabytes: int | None = Field(
        None, ge=1, le=65_536,
        description="allReduce: gradients that go round together are at most so large (DDP's bucket_cap_mb); 25 if unset, the first ones 1. "
        "More: fewer messages, which overlap less with the backward pass.",
    )  # fmt: skip


class Compression(ApiModel):
    """Send fewer bytes."""

    method: Literal["none", "fp16", "bf16", "powerSGD", "topK", "sign"] = Field(
        "none", description="How gradients are compressed."
    )
    error_feedback: bool = Field(
        True,
        description="Add what compression lost to the next step's gradient. With parallelism.shard: full fp16 and bf16 ask for false.",
    )
    rank: int | None = Field(None, ge=1, le=1024, description="powerSGD: rank of the approximation; 1 if unset.")
    ratio: float | None = Field(None, gt=0, le=1, description="topK: share of values that is sent; 0.01 if unset.")


class Privacy(ApiModel):
    """Differentially private training: of single samples (DP-SGD), or of all that a worker has (as DP-FedAvg)."""

    unit: Literal["sample", "worker"] = Field(
        "sample",
        description="Who can hide. sample: any one sample; gradients are clipped and get noise in every step. "
        "worker: all samples of one worker, which trains on a part of the data of its own; what replicas exchange is clipped and gets noise.",
    )
    noise_multiplier: float = Field(
        gt=0, le=1000, description="Standard deviation of the noise over the clipping norm."
    )
    max_grad_norm: float = Field(
        gt=0,
        description="Each sample's gradient, or what a worker has changed since the last exchange (its outer gradient), is clipped to this norm.",
    )
    delta: float | None = Field(
        None,
        gt=0,
        lt=1,
        description="Probability of failure of the guarantee; well below 1 / samples (of unit worker: 1 / workers). A tenth of that if unset.",
    )
    target_epsilon: float | None = Field(
        None,
        gt=0,
        description="End training early, as a success, before more than this is spent. What is spent is status.progress.metrics.epsilon.",
    )


def _cel(choice: Choice | Reached) -> str:
    """Whether it is made, where objects on the way to the field may be missing."""
    if isinstance(choice, Reached):
        one, other = map(_number, (choice.field, choice.other), choice.usual)
        return f"{one} >= {other}"
    paths = _paths(choice.field)
    said = [json.dumps(v) for v in choice.values if v is not None]
    test = [f"{'!' if choice.other else ''}({paths[-1]} in [{', '.join(said)}])"] if said else []
    if choice.made(StrategyConfig()):
        return " || ".join([*(f"!has({path})" for path in paths), *test])
    return " && ".join([*(f"has({path})" for path in paths), *test])


def _paths(field: str) -> list[str]:
    """All objects on the way to a field, and the field."""
    names = field.split(".")
    return ["self." + ".".join(names[:count]) for count in range(1, len(names) + 1)]


def _number(field: str, usual: int) -> str:
    paths = _paths(field)
    return f"({' && '.join(f'has({path})' for path in paths)} ? {paths[-1]} : {usual})"


def _rule(refusal: Refusal) -> Rule:
    return Rule(" || ".join(f"!({' || '.join(map(_cel, group))})" for group in refusal.groups), refusal.reason)


class Strategy(ApiModel):
    """How the model and the work are spread, and how replicas stay in step."""

    model_config = ConfigDict(json_schema_extra=rules(*map(_rule, REFUSALS)))

    parallelism: Parallelism | None = Field(None, description="Degrees of the mesh.")
    synchronization: Synchronization | None = Field(None, description="How replicas stay in step.")
    compression: Compression | None = Field(None, description="Send fewer bytes.")
    privacy: Privacy | None = Field(None, description="Differentially private training.")
    precision: Literal["fp32", "bf16", "fp16"] = Field(
        "fp32", description="Of forward and backward passes (autocast); fp16 scales the loss. Parameters stay fp32."
    )
    accumulate: int = Field(
        1,
        ge=1,
        le=1024,
        description="Cut each rank's batch into so many parts, one after the other: less memory, the same step.",
    )
    max_grad_norm: float | None = Field(None, gt=0, description="Clip the gradient of the whole model to this norm.")
    activation_checkpointing: bool = Field(
        False,
        description="Keep only what goes into each block of layers, and compute the rest again in the backward pass: one more forward pass, and less memory where blocks hold more than goes into them.",
    )

"""The schema of `spec.strategy`, which selects parallelism, synchronization, compression and privacy.

Unsupported combinations are defined once, in `disttrain_contract.combinations`. This module translates them into CEL
rules, so that the API server rejects them when a job is applied.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import ConfigDict, Field

from disttrain_api.schema import ApiModel, Rule, rules
from disttrain_contract.combinations import CONFLICTS, SCRIPT_CONFLICTS, Conflict, FieldAtLeast, FieldIn
from disttrain_contract.strategy import ALL_REDUCE, METHODS, StrategyConfig

if TYPE_CHECKING:
    Method = str  # A type checker cannot evaluate the registry.
else:
    Method = Literal[tuple(METHODS)]


class Pipeline(ApiModel):
    """Pipeline parallelism: split the model's layers into stages that run on different ranks."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "!has(self.split) || size(self.split) == "
                "self.stages * (self.schedule in ['interleaved1f1b', 'zeroBubble'] ? 2 : 1) - 1",
                "pipeline.split must name the first layer of each stage except the first. List stages - 1 names, or "
                "2 × stages - 1 with schedule interleaved1f1b or zeroBubble, which run two virtual stages per rank.",
            ),
            Rule(
                "!has(self.microbatches) || self.schedule != '1f1b' || self.microbatches >= self.stages",
                "schedule 1f1b needs a microbatch for every stage. Set pipeline.microbatches to at least "
                "pipeline.stages, or remove it.",
            ),
            Rule(
                "!has(self.microbatches) || self.schedule != 'interleaved1f1b' || self.microbatches < self.stages || "
                "self.microbatches % (self.microbatches / self.stages) == 0",
                "schedule interleaved1f1b divides the microbatches evenly into floor(microbatches / stages) rounds. "
                "Make pipeline.microbatches a multiple of pipeline.stages, or remove it.",
            ),
        )
    )

    stages: int = Field(ge=1, le=1024, description="Number of pipeline stages.")
    schedule: Literal["gpipe", "1f1b", "interleaved1f1b", "zeroBubble"] = Field(
        "1f1b", description="Order in which the forward and backward passes of the microbatches run."
    )
    microbatches: int | None = Field(
        None,
        ge=1,
        le=1024,
        description="Number of microbatches per step. Defaults to four per stage, or to one if the loss depends on "
        "how a batch is split.",
    )
    split: list[Annotated[str, Field(max_length=256)]] | None = Field(
        None,
        max_length=2047,
        description="Name of the first module of each stage except the first, such as model.layers.16. "
        "The interleaved1f1b and zeroBubble "
        "schedules have two virtual stages per rank. By default, stages are balanced by measured time.",
    )


class Parallelism(ApiModel):
    """How the model is partitioned over the ranks. Each group of tensor × pipeline.stages ranks holds one copy."""

    tensor: int = Field(1, ge=1, le=1024, description="Number of ranks over which tensor parallelism shards a layer.")
    sequence: bool = Field(
        False,
        description="Also shard activations along the sequence between tensor-parallel layers, which saves memory. "
        "Requires tensor.",
    )
    pipeline: Pipeline | None = Field(None, description="Pipeline parallelism: split the layers into stages.")
    shard: Literal["none", "full", "hybrid"] = Field(
        "none",
        description="Shard parameters, gradients and optimizer state with FSDP. full shards over all data-parallel "
        "ranks. hybrid shards within each worker and replicates across workers; with pipeline, a worker is one stage.",
    )


class Synchronization(ApiModel):
    """How the data-parallel replicas are synchronized."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "!has(self.fragments) || self.fragments <= (has(self.everySteps) ? self.everySteps : 50)",
                "fragments must not exceed everySteps (50 if unset), because each fragment is synchronized after a "
                "different step. Lower fragments or raise everySteps.",
            ),
        )
    )

    method: Method = Field(
        ALL_REDUCE,
        description="allReduce averages gradients in every step. parameterServer sends gradients to ranks that "
        "update a partition of the model. modelAveraging averages gradients inside each worker in every step, and the "
        "workers' models periodically. "
        "diLoCo does the same with an outer Nesterov optimizer. roundRobin lets the replicas update a global model "
        "in turn. asyncRing exchanges updates in the background. gossip averages random pairs of replicas.",
    )
    servers: int | None = Field(
        None,
        ge=1,
        le=64,
        description="For parameterServer, the number of ranks that act as servers. With a sharded model it is "
        "rounded up to whole replicas. Defaults to all ranks.",
    )
    every_steps: int | None = Field(
        None,
        ge=1,
        le=100_000,
        description="Number of local steps between exchanges of parameters. Defaults to 8 for modelAveraging, 50 for "
        "diLoCo, 4 for roundRobin, and 1 for asyncRing and gossip.",
    )
    synchronous_steps: int | None = Field(
        None,
        ge=0,
        description="For modelAveraging, the number of initial steps that are each followed by an average "
        "(post-local SGD).",
    )
    global_sync_every_steps: int | None = Field(
        None,
        ge=1,
        le=100_000,
        description="For asyncRing and gossip, the number of steps between synchronizations of all replicas. Training "
        "is checkpointed, evaluated and stopped only at these sync points. Defaults to 50.",
    )
    max_staleness: int | None = Field(
        None,
        ge=0,
        le=1024,
        description="Maximum delay of an update, in steps. 0 is synchronous. Defaults to 0 for parameterServer and 4 "
        "for asyncRing.",
    )
    outer_learning_rate: float | None = Field(
        None, gt=0, le=10, description="For diLoCo, the learning rate of the outer optimizer. Defaults to 0.7."
    )
    outer_momentum: float | None = Field(
        None, ge=0, lt=1, description="For diLoCo, the Nesterov momentum of the outer optimizer. Defaults to 0.9."
    )
    fragments: int | None = Field(
        None,
        ge=1,
        le=1024,
        description="For diLoCo, the number of model fragments that are synchronized at staggered steps "
        "(Streaming DiLoCo).",
    )
    static_graph: bool = Field(
        False,
        description="For allReduce, sets DDP's static_graph. Enable it only if every step uses the same parameters in "
        "the same order. Otherwise steps give wrong results or fail.",
    )
    bucket_megabytes: int | None = Field(
        None,
        ge=1,
        le=65_536,
        description="For allReduce, the maximum size of a gradient bucket (DDP's bucket_cap_mb). Defaults to 25, with "
        "a first bucket of 1. Larger buckets need fewer messages but overlap less with the backward pass.",
    )


class Compression(ApiModel):
    """Lossy compression of the gradients or updates that replicas exchange."""

    method: Literal["none", "fp16", "bf16", "powerSGD", "topK"] = Field("none", description="The compression method.")
    error_feedback: bool = Field(
        True,
        description="Add the compression error to the next step's gradient. Must be false for fp16 and bf16 with "
        "parallelism.shard: full.",
    )
    rank: int | None = Field(
        None, ge=1, le=1024, description="For powerSGD, the rank of the approximation. Defaults to 4."
    )
    ratio: float | None = Field(
        None, gt=0, le=1, description="For topK, the fraction of values that is sent. Defaults to 0.01."
    )


class Privacy(ApiModel):
    """Differentially private training that protects single samples (DP-SGD) or whole workers (DP-FedAvg)."""

    unit: Literal["sample", "worker"] = Field(
        "sample",
        description="What the guarantee protects. sample clips per-sample gradients and adds noise in every step, and "
        "needs the whole model on every rank. worker gives each worker its own partition of the data, and clips and "
        "adds noise to the workers' updates.",
    )
    noise_multiplier: float = Field(
        gt=0, le=1000, description="Standard deviation of the noise divided by the clipping norm."
    )
    max_grad_norm: float = Field(
        gt=0, description="Clipping norm for each sample's gradient, or for a worker's update since the last exchange."
    )
    delta: float | None = Field(
        None,
        gt=0,
        lt=1,
        description="Probability that the guarantee fails. It should be well below 1 / n, where n is the number of "
        "samples or workers. Defaults to 0.1 / n.",
    )
    target_epsilon: float | None = Field(
        None,
        gt=0,
        description="Privacy budget. Training ends successfully before it would be exceeded. The amount spent is "
        "reported in status.progress.metrics.epsilon.",
    )


def _to_cel(condition: FieldIn | FieldAtLeast) -> str:
    """Return a CEL expression that tests a condition, and tolerates missing parent objects."""
    if isinstance(condition, FieldAtLeast):
        one, other = map(_number_to_cel, (condition.field, condition.bound), condition.defaults, strict=True)
        return f"{one} >= {other}"
    paths = _list_paths(condition.field)
    literals = [json.dumps(v) for v in condition.values if v is not None]
    test = [f"{'!' if condition.negated else ''}({paths[-1]} in [{', '.join(literals)}])"] if literals else []
    if condition.matches(StrategyConfig()):
        return " || ".join([*(f"!has({path})" for path in paths), *test])
    return " && ".join([*(f"has({path})" for path in paths), *test])


def _list_paths(field: str) -> list[str]:
    """Return the CEL paths of a field's parent objects, followed by the path of the field."""
    names = field.split(".")
    return ["self." + ".".join(names[:count]) for count in range(1, len(names) + 1)]


def _number_to_cel(field: str, usual: int) -> str:
    paths = _list_paths(field)
    return f"({' && '.join(f'has({path})' for path in paths)} ? {paths[-1]} : {usual})"


def _to_rule(conflict: Conflict) -> Rule:
    return Rule(" || ".join(f"!({' || '.join(map(_to_cel, group))})" for group in conflict.clauses), conflict.reason)


def _to_script_rule(conflict: Conflict) -> Rule:
    rule = _to_rule(conflict).rule.replace("self.", "self.strategy.")
    return Rule(f"has(self.entrypoint) || !has(self.strategy) || {rule}", conflict.reason)


SCRIPT_RULES = tuple(map(_to_script_rule, SCRIPT_CONFLICTS))
"""The rules for the spec of a job with a command."""


class Strategy(ApiModel):
    """How training is distributed over the ranks."""

    model_config = ConfigDict(json_schema_extra=rules(*map(_to_rule, CONFLICTS)))

    parallelism: Parallelism | None = Field(None, description="How the model is partitioned over the ranks.")
    synchronization: Synchronization | None = Field(None, description="How the replicas are synchronized.")
    compression: Compression | None = Field(None, description="Lossy compression of what the replicas exchange.")
    privacy: Privacy | None = Field(None, description="Differentially private training.")
    precision: Literal["fp32", "bf16", "fp16"] = Field(
        "fp32",
        description="Precision of the forward and backward passes (autocast). fp16 uses loss scaling. Parameters stay "
        "in fp32.",
    )
    accumulate: int = Field(
        1,
        ge=1,
        le=1024,
        description="Number of microbatches into which each rank splits its batch. This saves memory, and "
        "changes the gradient only if the loss depends on how a batch is split.",
    )
    max_grad_norm: float | None = Field(None, gt=0, description="Clip the gradient of the whole model to this norm.")
    activation_checkpointing: bool = Field(
        False,
        description="Store only the input of each block of layers, and recompute its activations in the backward "
        "pass. This costs an extra forward pass, and saves memory if a block's activations exceed its input.",
    )

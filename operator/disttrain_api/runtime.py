"""Models of TrainRuntime and ClusterTrainRuntime, an administrator's pod templates from which jobs start."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field

from disttrain_api.schema import ApiModel, DnsName, Rule, rules

RuntimeKind = Literal["TrainRuntime", "ClusterTrainRuntime"]
Override = Annotated[str, Field(max_length=512)]

MAX_OVERRIDES = 64
_SHORT_FIELDS = (
    "image",
    "env",
    "envFrom",
    "resources",
    "sharedMemory",
    "volumes",
    "volumeMounts",
    "nodeSelector",
    "tolerations",
    "priorityClassName",
)
_OVERRIDE_RULE = Rule(
    f"self.matches('^(({'|'.join(_SHORT_FIELDS)}|template[.](spec|metadata))([.][^*]+)?|template)$')",
    f"must be {', '.join(_SHORT_FIELDS)} or template, or a path below one of them, such as env.NCCL_DEBUG or "
    "template.spec.affinity. template alone allows everything.",
)


class RuntimeRef(ApiModel):
    """A reference to a pod template that an administrator provides."""

    kind: RuntimeKind = Field(
        "ClusterTrainRuntime", description="ClusterTrainRuntime, or TrainRuntime for one in the job's namespace."
    )
    name: DnsName = Field(description="Name of the runtime.")


class TrainRuntimeSpec(ApiModel):
    """A pod template for the workers of jobs, and the fields that these jobs may change."""

    template: dict[str, Any] = Field(
        description="A standard pod template, as in spec.template of a job. The container named trainer runs the "
        "job's program. It can be at most 32 KiB as JSON.",
        json_schema_extra={"x-kubernetes-preserve-unknown-fields": True},
    )
    allowed_overrides: list[Annotated[Override, Field(json_schema_extra=rules(_OVERRIDE_RULE))]] | None = Field(
        None,
        max_length=MAX_OVERRIDES,
        description="The pod settings that a job may add or change. By default, there are none. An entry is a field "
        f"of the job ({', '.join(_SHORT_FIELDS)} or template), or a path below one, such as env.NCCL_DEBUG, "
        "resources.limits.memory or template.spec.affinity.",
    )


class RuntimeStatus(ApiModel):
    """The job's own copy of its runtime."""

    kind: RuntimeKind = Field(description="Kind of the runtime.")
    name: str = Field(max_length=253, description="Name of the runtime.")
    generation: int = Field(description="The generation of the runtime that was copied.")
    template: str = Field(max_length=32768, description="The runtime's pod template as JSON.")
    allowed_overrides: list[Override] | None = Field(
        None, max_length=MAX_OVERRIDES, description="The pod settings that the job may add or change."
    )

"""Models of `spec.podTemplate.affinity`, which mirror the Kubernetes affinity types.

Every string and list has a size limit, because the operator keeps all jobs in memory.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from disttrain.api.schema import ApiModel

Key = Annotated[str, Field(max_length=317)]
Value = Annotated[str, Field(max_length=253)]
Weight = Annotated[int, Field(ge=1, le=100)]


class Requirement(ApiModel):
    """A selector requirement on a label or field."""

    key: Key = Field(description="The label or field that the requirement applies to.")
    operator: Annotated[str, Field(max_length=16)] = Field(
        description="In, NotIn, Exists or DoesNotExist. Node selectors also accept Gt and Lt."
    )
    values: list[Value] | None = Field(None, max_length=256, description="The values to compare with.")


class LabelSelector(ApiModel):
    """Selects objects that meet all of the given requirements."""

    match_labels: dict[str, Value] | None = Field(
        None, max_length=64, description="Labels that must have exactly these values."
    )
    match_expressions: list[Requirement] | None = Field(None, max_length=64, description="Requirements on labels.")


class NodeSelectorTerm(ApiModel):
    """Selects nodes that meet all of the given requirements."""

    match_expressions: list[Requirement] | None = Field(None, max_length=64, description="Requirements on node labels.")
    match_fields: list[Requirement] | None = Field(None, max_length=64, description="Requirements on node fields.")


class NodeSelector(ApiModel):
    """Selects nodes that match at least one term."""

    node_selector_terms: list[NodeSelectorTerm] = Field(
        max_length=32, description="The terms, of which one must match."
    )


class PreferredSchedulingTerm(ApiModel):
    """A weighted preference for certain nodes."""

    weight: Weight = Field(description="Weight of the preference, from 1 to 100.")
    preference: NodeSelectorTerm = Field(description="The preferred nodes.")


class NodeAffinity(ApiModel):
    """Scheduling rules based on node labels."""

    required_during_scheduling_ignored_during_execution: NodeSelector | None = Field(
        None, description="The pod is scheduled only on matching nodes."
    )
    preferred_during_scheduling_ignored_during_execution: list[PreferredSchedulingTerm] | None = Field(
        None, max_length=32, description="The scheduler prefers matching nodes."
    )


class PodAffinityTerm(ApiModel):
    """Selects the topology domains in which certain pods run."""

    topology_key: Key = Field(description="The node label that defines a topology domain.")
    label_selector: LabelSelector | None = Field(None, description="Selects the pods.")
    namespace_selector: LabelSelector | None = Field(None, description="Selects the namespaces of the pods by label.")
    namespaces: list[Value] | None = Field(
        None, max_length=64, description="Selects the namespaces of the pods by name."
    )
    match_label_keys: list[Key] | None = Field(
        None, max_length=32, description="Labels whose values must equal those of this pod."
    )
    mismatch_label_keys: list[Key] | None = Field(
        None, max_length=32, description="Labels whose values must differ from those of this pod."
    )


class WeightedPodAffinityTerm(ApiModel):
    """A weighted pod affinity term."""

    weight: Weight = Field(description="Weight of the preference, from 1 to 100.")
    pod_affinity_term: PodAffinityTerm = Field(description="The term that the weight applies to.")


class PodAffinity(ApiModel):
    """Scheduling rules based on the pods that already run in a topology domain."""

    required_during_scheduling_ignored_during_execution: list[PodAffinityTerm] | None = Field(
        None, max_length=32, description="Terms that the scheduler must satisfy."
    )
    preferred_during_scheduling_ignored_during_execution: list[WeightedPodAffinityTerm] | None = Field(
        None, max_length=32, description="Terms that the scheduler tries to satisfy."
    )


class Affinity(ApiModel):
    """Scheduling constraints, as in a pod spec."""

    node_affinity: NodeAffinity | None = Field(None, description="Rules for the nodes on which workers run.")
    pod_affinity: PodAffinity | None = Field(None, description="Rules that place workers near other pods.")
    pod_anti_affinity: PodAffinity | None = Field(None, description="Rules that keep workers away from other pods.")

"""The top-level DistTrainJob object: metadata, spec and status."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from disttrain_api.schema import Rule
from disttrain_api.spec import DistTrainJobSpec
from disttrain_api.status import DistTrainJobStatus
from disttrain_contract import labels, names

NAME_RULES = (
    Rule(
        f"size(self.metadata.name) <= {names.MAX_JOB_NAME}",
        f"metadata.name must have at most {names.MAX_JOB_NAME} characters, because pods are named "
        "NAME-INDEX and a host name has at most 63. Use a shorter name.",
    ),
    Rule(
        "self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')",
        "metadata.name must start with a letter and contain only a-z, 0-9 and '-', because it is also the "
        "name of a Service.",
    ),
)


LabelValue = Annotated[str, Field(max_length=63, pattern=r"^([A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?)?$")]


class Metadata(BaseModel):
    """Kubernetes ObjectMeta. Fields that the API server sets are passed through unchanged."""

    model_config = ConfigDict(extra="forbid", populate_by_name=True)
    name: str
    namespace: str | None = None
    labels: dict[str, LabelValue] | None = None
    annotations: dict[str, str] | None = None
    generate_name: str | None = Field(None, alias="generateName")
    finalizers: list[str] | None = None
    owner_references: list[Any] | None = Field(None, alias="ownerReferences")
    uid: str | None = None
    resource_version: str | None = Field(None, alias="resourceVersion")
    generation: int | None = None
    creation_timestamp: Any = Field(None, alias="creationTimestamp")
    deletion_timestamp: Any = Field(None, alias="deletionTimestamp")
    deletion_grace_period_seconds: int | None = Field(None, alias="deletionGracePeriodSeconds")
    managed_fields: Any = Field(None, alias="managedFields")
    self_link: str | None = Field(None, alias="selfLink")


class DistTrainJob(BaseModel):
    """DistTrainJob keeps a PyTorch training job running on a group of worker pods."""

    model_config = ConfigDict(extra="forbid", populate_by_name=True)
    api_version: Literal["disttrain.dev/v1alpha1"] = Field(alias="apiVersion")
    kind: Literal["DistTrainJob"]
    metadata: Metadata
    spec: DistTrainJobSpec
    status: DistTrainJobStatus | None = None


assert labels.API_VERSION == "disttrain.dev/v1alpha1" and labels.KIND == "DistTrainJob"


def to_wire(model: BaseModel) -> dict[str, Any]:
    """Return `model` as JSON for the API server, with camelCase keys and without None values."""
    return model.model_dump(by_alias=True, exclude_none=True, mode="json")

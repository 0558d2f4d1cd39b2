"""Models of `spec.template` and of the short fields, which have the shapes of the pod fields that they set.

The models describe only the fields that disttrain reads or that users often mistype. The rest is stored as it is, and
the API server validates it when the pod is created.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import ConfigDict, Field, WithJsonSchema, create_model
from pydantic.alias_generators import to_snake

from disttrain_api.schema import PRESERVE, Amount, ApiModel, DnsLabel, DnsName, OpenObject, Quantity, Rule, rules

LabelValue = Annotated[str, Field(max_length=63)]

VOLUME_TYPES = (
    "persistentVolumeClaim", "configMap", "secret", "emptyDir", "projected", "downwardAPI", "ephemeral", "csi", "image",
    "nfs", "hostPath", "awsElasticBlockStore", "azureDisk", "azureFile", "cephfs", "cinder", "fc", "flexVolume",
    "flocker", "gcePersistentDisk", "gitRepo", "glusterfs", "iscsi", "photonPersistentDisk", "portworxVolume",
    "quobyte", "rbd", "scaleIO", "storageos", "vsphereVolume",
)  # fmt: skip


class ResourceList(ApiModel):
    """Amounts by resource name. Any other resource, such as vpc.amazonaws.com/efa, is accepted too."""

    model_config = ConfigDict(extra="allow", populate_by_name=False, json_schema_extra={PRESERVE: True})
    cpu: Amount | None = Field(None, description="CPU cores, such as 4, 0.5 or 500m.")
    memory: Amount | None = Field(None, description="Memory, such as 16Gi.")
    nvidia_gpus: Quantity | None = Field(None, alias="nvidia.com/gpu", description="Number of NVIDIA GPUs.")
    amd_gpus: Quantity | None = Field(None, alias="amd.com/gpu", description="Number of AMD GPUs.")


class ResourceClaim(ApiModel):
    """A reference to an entry of spec.template.spec.resourceClaims."""

    name: DnsLabel = Field(description="Name of the entry.")
    request: DnsLabel | None = Field(None, description="The request of the claim to use. Defaults to all of them.")


class Resources(ApiModel):
    """Compute resources of one worker, such as `limits: {cpu: 4, memory: 16Gi, nvidia.com/gpu: 1}`."""

    requests: ResourceList | None = Field(None, description="Resources to reserve on the node, by name.")
    limits: ResourceList | None = Field(
        None, description="Maximum resources that the worker may use, by name. Request GPUs and other devices here."
    )
    claims: list[ResourceClaim] | None = Field(
        None, max_length=32, description="Devices that are allocated by Dynamic Resource Allocation."
    )


class KeyRef(ApiModel):
    """A key of a ConfigMap or Secret in the job's namespace."""

    name: DnsName = Field(description="Name of the ConfigMap or Secret.")
    key: Annotated[str, Field(max_length=253)] = Field(description="The key to select.")
    optional: bool | None = Field(
        None, description="If true, the pod starts even if the object or the key does not exist."
    )


class EnvSource(ApiModel):
    """The source of an environment variable's value. Exactly one field must be set."""

    config_map_key_ref: KeyRef | None = Field(None, description="A key of a ConfigMap.")
    secret_key_ref: KeyRef | None = Field(None, description="A key of a Secret.")
    field_ref: OpenObject | None = Field(None, description="A field of the pod, such as {fieldPath: status.podIP}.")
    resource_field_ref: OpenObject | None = Field(None, description="A resource, such as {resource: limits.cpu}.")
    file_key_ref: OpenObject | None = Field(None, description="A key of a file in an emptyDir volume.")


class EnvVar(ApiModel):
    """An environment variable."""

    name: Annotated[str, Field(max_length=256, pattern=r"^[ -<>-~]+$")] = Field(description="Name of the variable.")
    value: Annotated[str, Field(max_length=32768)] | None = Field(None, description="Literal value of the variable.")
    value_from: EnvSource | None = Field(None, description="Source of the value. Cannot be combined with value.")


class _NamedVolume(ApiModel):
    name: DnsLabel = Field(description="Name of the volume, by which spec.volumeMounts refers to it.")


if TYPE_CHECKING:
    Volume = _NamedVolume
else:
    _sources: dict[str, Any] = {
        to_snake(name): (OpenObject | None, Field(None, alias=name, description="As in a pod's volume."))
        for name in VOLUME_TYPES
    }
    Volume = create_model("Volume", __base__=_NamedVolume, __doc__="A volume, as in a pod spec.", **_sources)


class VolumeMount(ApiModel):
    """A mount of a volume, as in a container."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "!(self.mountPath in ['/disttrain', '/scratch', '/var/run/secrets/disttrain'])",
                "mountPath cannot be /disttrain, /scratch or /var/run/secrets/disttrain, because the runtime mounts "
                "its own volumes there. Choose another mountPath.",
            )
        )
    )
    name: DnsLabel = Field(description="Name of the volume.")
    mount_path: Annotated[str, Field(min_length=1, max_length=512)] = Field(
        description="Path in the container at which the volume is mounted."
    )
    # No default: Argo CD reports a defaulted field inside a list as a permanent difference.
    read_only: bool | None = Field(None, description="If true, the volume is mounted read-only.")
    recursive_read_only: Literal["Disabled", "IfPossible", "Enabled"] | None = Field(
        None, description="Whether readOnly also applies to the mounts below the volume."
    )
    sub_path: Annotated[str, Field(max_length=512)] | None = Field(
        None, description="Path within the volume to mount instead of its root."
    )
    sub_path_expr: Annotated[str, Field(max_length=512)] | None = Field(
        None, description="Like subPath, but $(NAME) is replaced by the value of that variable."
    )
    mount_propagation: Literal["None", "HostToContainer", "Bidirectional"] | None = Field(
        None, description="How mounts are propagated between the host and the container."
    )


class Toleration(ApiModel):
    """A toleration, as in a pod spec."""

    key: Annotated[str, Field(max_length=316)] | None = Field(
        None, description="The taint key. If unset and operator is Exists, all keys match."
    )
    operator: Literal["", "Exists", "Equal", "Lt", "Gt"] | None = Field(
        None, description="How the value is compared. Defaults to Equal."
    )
    value: LabelValue | None = Field(None, description="The taint's value.")
    effect: Literal["", "NoSchedule", "PreferNoSchedule", "NoExecute"] | None = Field(
        None, description="The taint effect. If unset, all effects match."
    )
    toleration_seconds: int | None = Field(None, description="How long a NoExecute taint is tolerated.")


class TemplateMetadata(ApiModel):
    """Metadata of the worker pods."""

    name: Annotated[str, Field(max_length=253)] | None = Field(
        None, description="Ignored, as in a Job. Pods are named JOB-INDEX."
    )
    labels: dict[str, LabelValue] | None = Field(
        None, max_length=64, description="Labels of the pods, in addition to those of the job."
    )
    annotations: dict[str, str] | None = Field(None, max_length=64, description="Annotations of the pods.")


_POD_FIELDS = (
    "activeDeadlineSeconds", "affinity", "automountServiceAccountToken", "containers", "dnsConfig", "dnsPolicy",
    "enableServiceLinks", "hostAliases", "hostIPC", "hostNetwork", "hostPID", "hostUsers", "imagePullSecrets",
    "initContainers", "nodeName", "nodeSelector", "priorityClassName", "resourceClaims", "resources",
    "runtimeClassName", "schedulerName", "schedulingGates", "securityContext", "serviceAccountName",
    "shareProcessNamespace", "terminationGracePeriodSeconds", "tolerations", "topologySpreadConstraints", "volumes",
)  # fmt: skip
_POD_PROPERTIES = {name: {PRESERVE: True, "description": "As in a pod spec."} for name in _POD_FIELDS}

PodSpec = Annotated[dict[str, Any], WithJsonSchema({"type": "object", PRESERVE: True, "properties": _POD_PROPERTIES})]
"""A pod spec that is stored as it is.

The common fields are named because `==` in CEL does not notice if one undeclared field is replaced by another.
"""


class PodTemplate(ApiModel):
    """A pod template."""

    metadata: TemplateMetadata | None = Field(None, description="Labels and annotations of the pods.")
    spec: PodSpec | None = Field(
        None,
        description="A pod spec; see `kubectl explain pod.spec`. The program runs in the container named trainer, "
        "which is added if it is missing. The API server validates the spec when the pods are created.",
    )

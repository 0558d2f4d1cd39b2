"""Checks the worker pod of a job that has not been submitted, for `disttrain explain`.

The CRD stores a pod template without validating it. `check_pod_on_server` asks the API server, as the operator will.
Without a cluster, `check_pod_offline` finds the most common mistakes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from disttrain.sdk import errors, paths
from disttrain.sdk.errors import FieldError
from disttrain.sdk.helper_pods import is_admission_refusal
from disttrain.sdk.installation import Installation
from disttrain.sdk.transport import Request, Transport
from disttrain_operator.core.pod_problems import classify_refusal
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.pod import AgentEndpoint, RuntimeImage
from disttrain_operator.manifests.template import list_containers

Raw = Mapping[str, Any]

_SCALARS = {"str": (str, "a string"), "int": (int, "an integer"), "bool": (bool, "true or false")}
_QUANTITY = re.compile(r"\.(resources\.(limits|requests)|overhead)\.|\.(sizeLimit|divisor)$")


def build_endpoint(release: Installation | None) -> AgentEndpoint:
    """Return the settings that a release's operator adds to a pod, as far as admission depends on it."""
    if release is None:
        return AgentEndpoint(url="")
    image = RuntimeImage(name=release.image, pull_policy=release.pull_policy, pull_secrets=release.pull_secrets)
    return AgentEndpoint(url="", image=image, assigned_user_ids=release.assigned_user_ids)


def check_pod_on_server(transport: Transport, pod: Raw) -> str | None:
    """Create the pod in a dry run, with the caller's permissions.

    Returns:
        Why the pod would have to wait, such as a full quota, or None if it is accepted.

    Raises:
        Invalid: The pod can never be created, so the job would fail.
        Refused: The pod could not be checked, for example because the caller may not create pods.
    """
    metadata = {name: value for name, value in pod["metadata"].items() if name != "ownerReferences"}
    path = paths.core(metadata["namespace"], "pods")
    query = {"dryRun": "All", "fieldValidation": "Strict"}
    try:
        transport.send(Request(method="POST", path=path, query=query, body={**pod, "metadata": metadata}))
    except errors.Conflict:  # The name is checked last, and belongs to a job that is running.
        return None
    except errors.Refused as refusal:
        message = refusal.server_message
        if classify_refusal(message) is not None:
            fields = refusal.fields or (FieldError("", message),)
            raise errors.Invalid("the API server rejects the job's pods", status=422, fields=fields) from refusal
        if not is_admission_refusal(refusal):
            raise
        return message
    return None


def check_pod_offline(pod: Raw) -> list[FieldError]:
    """Return the pod's unknown fields, wrong types and mounts without a volume, according to the Kubernetes client."""
    spec = pod["spec"]
    volumes = {volume.get("name") for volume in spec["volumes"]}
    return [
        *_check_value(spec, "V1PodSpec", "spec"),
        *(
            FieldError(f"spec.containers[{container.get('name')}].volumeMounts", f"there is no volume {name!r}")
            for container in list_containers(spec)
            for mount in raw.objects(container, "volumeMounts")
            if (name := mount.get("name")) not in volumes
        ),
    ]


def _check_value(value: Any, kind: str, path: str) -> Iterator[FieldError]:
    """Check a value against a type of the client's models, such as `List[V1Container]`."""
    if kind == "str" and _QUANTITY.search(path):
        if quantity.parse(value) is None:
            yield FieldError(path, f"must be a quantity such as 2, 500m or 4Gi, not {value!r}")
    elif kind in _SCALARS:
        if type(value) is not _SCALARS[kind][0]:
            yield FieldError(path, f"must be {_SCALARS[kind][1]}, not {value!r}")
    elif kind.startswith("List["):
        if not isinstance(value, list):
            yield FieldError(path, "must be a list")
            return
        for i, item in enumerate(value):
            yield from _check_value(item, kind.removeprefix("List[")[:-1], f"{path}[{i}]")
    elif kind[0].isupper():
        yield from _check_object(value, kind, path)


def _check_object(value: Any, kind: str, path: str) -> Iterator[FieldError]:
    from kubernetes import client

    if not isinstance(value, Mapping):
        yield FieldError(path, "must be an object")
        return
    if kind.startswith("Dict[str, "):
        types = dict.fromkeys(value, kind.removeprefix("Dict[str, ")[:-1])
    else:
        model = getattr(client, kind)
        types = {name: model.openapi_types[attribute] for attribute, name in model.attribute_map.items()}
    for name, inner in value.items():
        if name in types:
            yield from _check_value(inner, types[name], f"{path}.{name}")
        else:
            yield FieldError(f"{path}.{name}", "unknown field")

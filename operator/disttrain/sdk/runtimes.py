"""Finds the runtime of a job that has not been submitted, so that the job can be checked as the operator will."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from disttrain.sdk import errors, paths
from disttrain.sdk.transport import Request, Transport
from disttrain_contract import labels
from disttrain_operator.core.model import Runtime, RuntimeProblem
from disttrain_operator.manifests.runtime import describe_forbidden_overrides, parse_runtime

Raw = Mapping[str, Any]


def fetch_runtime(transport: Transport, namespace: str, name: str, kind: str | None = None) -> Raw:
    """Return a runtime. Without `kind`, a TrainRuntime of the namespace takes precedence over a ClusterTrainRuntime.

    Raises:
        BadInput: There is no such runtime.
    """
    kinds = [kind] if kind else [labels.RUNTIME, labels.CLUSTER_RUNTIME]
    for candidate in kinds:
        try:
            found: Raw = transport.send(
                Request(method="GET", path=f"{paths.runtimes(candidate, namespace)}/{name}")
            ).body
        except errors.NotFound:
            continue
        return found
    raise errors.BadInput(
        f"there is no {' or '.join(kinds)} {name!r} for namespace {namespace} of {transport.host}",
        hint=f"kubectl get clustertrainruntimes,trainruntimes -n {namespace} lists the runtimes",
    )


def check_runtime(obj: Raw, spec: Raw) -> Runtime:
    """Return the parsed runtime for a job with this spec.

    Raises:
        BadInput: The runtime is unusable, or the job overrides a setting that it may not.
    """
    runtime = parse_runtime(obj)
    if isinstance(runtime, RuntimeProblem):
        raise errors.BadInput(runtime.message)
    if (message := describe_forbidden_overrides(spec, runtime)) is not None:
        raise errors.BadInput(message)
    return runtime

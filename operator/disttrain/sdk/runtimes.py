"""Reads and checks runtimes as the operator will, for `run`, `explain` and `doctor`."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from disttrain.sdk import errors, paths
from disttrain.sdk.pod_check import check_pod_offline
from disttrain.sdk.transport import Request, Transport
from disttrain_contract import labels
from disttrain_operator.core.model import ClaimSpec, Job, Runtime, RuntimeProblem, Spec
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.manifests.runtime import apply_runtime, describe_forbidden_overrides, parse_runtime
from disttrain_operator.manifests.template import parse_template

Raw = Mapping[str, Any]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SPEC = Spec(workers=1, claim=ClaimSpec(name="claim"))
"""It has a claim, because a runtime's containers may mount the job's volume."""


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


def build_sample_pod(spec: Raw, endpoint: AgentEndpoint, namespace: str = "") -> Raw:
    """Return the worker pod of a job with this template, one worker and a claim. Raises SpecError if there is none."""
    template = parse_template(spec)
    job = Job(namespace=namespace, name="sample", uid="", generation=0, created=_EPOCH, spec=_SPEC, template=template)
    return build_pod(job, 0, 1, endpoint)


def describe_runtime_problem(obj: Raw) -> str | None:
    """Return why the pods of a job without overrides would be invalid, as far as that is known without a dry run."""
    runtime = parse_runtime(obj)
    if isinstance(runtime, RuntimeProblem):
        return runtime.message
    spec = apply_runtime({"image": "image", "command": ["true"]}, runtime)
    try:
        problems = [f"{e.field}: {e.message}" for e in check_pod_offline(build_sample_pod(spec, AgentEndpoint(url="")))]
    except SpecError as error:
        problems = [str(error)]
    return f"{runtime.ref.describe()} is invalid: {problems[0]}" if problems else None

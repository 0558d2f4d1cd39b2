"""Tries a run's worker pod in a dry run, so that a namespace's rules do not refuse it only after the upload."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from disttrain.sdk import errors, pending
from disttrain.sdk.pod_check import check_pod_on_server
from disttrain.sdk.run.options import Manifest
from disttrain.sdk.transport import Transport
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.pod import AgentEndpoint, add_default_requests, build_pod
from disttrain_operator.manifests.template import parse_template
from disttrain_operator.parsing.observe import parse_job

Raw = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class _Refusal:
    message: str
    is_final: bool
    """Whether waiting does not help."""


def fit_to_namespace(
    transport: Transport,
    job: Manifest,
    endpoint: AgentEndpoint,
    apply_runtime: Callable[[Raw], Raw],
    report: Callable[[str], None],
) -> Manifest:
    """Return the job, with limits that equal its requests if the namespace admits its pods only with them.

    The API server decides, because quotas have scopes and admission policies cannot be read.

    Args:
        transport: The connection to the cluster.
        job: The job, which the API server has validated.
        endpoint: The settings that the operator adds to a pod.
        apply_runtime: Returns a spec as the operator will see it. Raises BadInput if the runtime does not allow it.
        report: Receives each message for the user.

    Raises:
        BadInput: The job's pods can never be created.
    """
    spec = apply_runtime(job["spec"])
    if (refusal := _try_pod(transport, job | {"spec": spec}, endpoint)) is None:
        return job
    for limits in _list_limits(spec):
        resources = raw.obj(job["spec"], "resources")
        limited = job["spec"] | {"resources": {**resources, "limits": {**raw.obj(resources, "limits"), **limits}}}
        with suppress(errors.BadInput):
            found = _try_pod(transport, job | {"spec": apply_runtime(limited)}, endpoint)
            if found is None or (refusal.is_final and not found.is_final):
                amounts = " and ".join(f"{name} {amount}" for name, amount in limits.items())
                report(f"each worker is limited to its request of {amounts}, as the namespace requires")
                return job | {"spec": limited}
            refusal = found if refusal.is_final else refusal
    if not refusal.is_final:
        return job
    hint = pending.add_namespace(pending.explain_refusal(refusal.message), job["metadata"]["namespace"])
    raise errors.BadInput(f"the job's pods cannot be created: {refusal.message}", hint=hint)


def _list_limits(spec: Raw) -> Iterator[dict[str, Any]]:
    """Yield the limits that the trainer could get in addition to its own, the fewest first."""
    trainer = parse_template(spec).trainer
    missing = {n: trainer.requests[n] for n in ("cpu", "memory") if n in trainer.requests and n not in trainer.limits}
    yield from ({name: amount} for name, amount in missing.items())
    if len(missing) > 1:
        yield missing


def _try_pod(transport: Transport, job: Manifest, endpoint: AgentEndpoint) -> _Refusal | None:
    """Return why a worker is refused, or None if it is admitted or cannot be tried."""
    parsed = parse_job(job | {"spec": {name: value for name, value in job["spec"].items() if name != "runtimeRef"}})
    if parsed.has_invalid_pod:
        raise errors.BadInput(f"the job is invalid: {parsed.invalid}")
    if parsed.invalid is not None:  # The operator may be newer than this client.
        return None
    pod = build_pod(parsed, 0, 1, endpoint)
    sized = add_default_requests(pod) if parsed.spec.queue is None else None
    if sized is not None and _dry_run(transport, sized) is None:  # The operator tries this one first too.
        return None
    return _dry_run(transport, pod)


def _dry_run(transport: Transport, pod: Raw) -> _Refusal | None:
    try:
        message = check_pod_on_server(transport, pod)
    except errors.Invalid as invalid:
        message = "; ".join(f"{error.field} {error.message}".strip() for error in invalid.fields)
        return _Refusal(_remove_pod_name(message), is_final=True)
    except errors.Refused:
        return None
    return None if message is None else _Refusal(_remove_pod_name(message), pending.exceeds_whole_quota(message))


def _remove_pod_name(message: str) -> str:
    return re.sub(r'^pods "[^"]*" is forbidden: ', "", message)

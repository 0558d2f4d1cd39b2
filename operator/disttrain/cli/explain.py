"""The `explain` command, which validates a job file without changing anything."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Annotated, Any

import typer

from disttrain.cli import options, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from disttrain.sdk.cluster import ClusterClient
    from disttrain_operator.core.model import Job

Offline = Annotated[bool, typer.Option("--offline", help="Do not contact the cluster.")]


def explain(
    filename: options.File,
    offline: Offline = False,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Validate a job file. A cluster is not required.

    If a cluster is reachable, its API server validates the job and a worker pod in a dry run. The file may also contain
    the job's runtime, which is otherwise read from the cluster. Other objects in it are not checked.
    """
    from disttrain.sdk import manifest

    jobs, objects = manifest.read_all(filename)
    client = None if offline else _connect(kubeconfig, context, namespace)
    for document in jobs:
        raw = manifest.prepare(document, client.namespace if client is not None else namespace or "default")
        if not raw["metadata"].get("name"):  # The API server appends five random characters.
            raw["metadata"]["name"] = f"{raw['metadata']['generateName']}xxxxx"
        _check_job(filename, raw, objects, client)
    return CliExitCode.SUCCEEDED


def _check_job(filename: str, raw: dict[str, Any], objects: list[dict[str, Any]], client: ClusterClient | None) -> None:
    from rich.text import Text

    from disttrain.sdk import check
    from disttrain.sdk.errors import BadInput, Invalid
    from disttrain_operator.parsing import observe

    if field_errors := check.check(raw):
        raise Invalid(f"{filename} would be rejected", status=422, fields=tuple(field_errors))
    job = observe.parse_job(_add_runtime(check.with_defaults(raw), objects, client))
    if job.invalid is not None:
        raise BadInput(f"{filename} would not be admitted: {job.invalid}")
    checked = _validate(client, raw, job)
    console = session.out()
    console.print(Text(f"{job.name} in namespace {job.namespace} is valid", style="bold"), soft_wrap=True)
    for warning in _list_warnings(job):
        console.print(Text.assemble(("warning   ", "yellow"), warning), soft_wrap=True)
    console.print(Text.assemble(("checked   ", "dim"), checked), soft_wrap=True)


def _list_warnings(job: Job) -> Iterator[str]:
    """Yield the permissions that a valid job needs from an administrator, and the limits of its storage."""
    from disttrain_operator.core.admission import describe_placement
    from disttrain_operator.manifests.permissions import list_privileges
    from disttrain_operator.manifests.pod import AgentEndpoint, build_template

    if privileges := list_privileges(build_template(job, AgentEndpoint(url=""))):
        yield (
            f"the pods need {', '.join(map(str, privileges))}; the job fails unless the chart value podPermissions "
            "and the namespace's Pod Security level allow that"
        )
    if placement := describe_placement(job):
        yield placement


def _connect(kubeconfig: str | None, context: str | None, namespace: str | None) -> ClusterClient | None:
    """Return a client, or None if no cluster is configured and the user has not named one."""
    from disttrain.sdk.errors import NoCluster, NotAllowed

    try:
        return session.client(kubeconfig, context, namespace)
    except (NoCluster, NotAllowed) as error:
        if kubeconfig or context:
            raise
        if isinstance(error, NotAllowed):
            session.note(f"warning: {error}")
        return None


def _add_runtime(job: dict[str, Any], in_file: list[dict[str, Any]], client: ClusterClient | None) -> dict[str, Any]:
    """Return the job with the copy of its runtime that the operator would make.

    Raises:
        BadInput: The runtime is not available, is unusable, or does not allow the job's overrides.
        Invalid: The API server would reject the runtime in the file.
    """
    from disttrain.sdk import check, errors, runtimes
    from disttrain_operator.manifests import raw
    from disttrain_operator.manifests.runtime import parse_ref, to_wire

    if (ref := parse_ref(job["spec"])) is None:
        return job
    named = (o for o in in_file if (o.get("kind"), raw.obj(o, "metadata").get("name")) == (ref.kind, ref.name))
    found: Mapping[str, Any] | None = next(named, None)
    if found is not None and (field_errors := check.check_runtime_schema(found)):
        raise errors.Invalid(f"{ref.describe()} would be rejected", status=422, fields=tuple(field_errors))
    if found is None and client is not None:
        found = client.get_runtime(ref.name, ref.kind, job["metadata"]["namespace"])
    if found is None:
        raise errors.BadInput(
            f"the job refers to {ref.describe()}, which cannot be read without a cluster",
            hint="add the runtime to the file as another YAML document",
        )
    return job | {"status": {"runtime": to_wire(runtimes.check_runtime(found, job["spec"]))}}


def _validate(client: ClusterClient | None, manifest: dict[str, Any], job: Job) -> str:
    """Validate the job and its pod as far as possible, and return how they were checked.

    Raises:
        Invalid: The job would be rejected, or would fail because of its pods.
    """
    from disttrain.sdk import errors
    from disttrain.sdk.escape import escape_control_chars
    from disttrain.sdk.pod_check import build_endpoint, check_pod_offline
    from disttrain_operator.manifests.pod import AgentEndpoint, build_pod

    pod = build_pod(job, 0, 1, AgentEndpoint(url=""))
    cause = ""
    if client is not None:
        try:
            client.submit(manifest, dry_run=True, force_conflicts=True)
            endpoint = build_endpoint(client.find_installation(job.namespace))
            waiting = client.check_pod(build_pod(job, 0, 1, endpoint))
            if job.spec.queue is not None:
                waiting = client.check_queue(job.spec.queue, job.namespace) or waiting
        except errors.Invalid:
            raise
        except (errors.Refused, errors.Unreachable) as error:
            cause = f" ({error})"
        else:
            outcome = f"; the pods would wait: {waiting}" if waiting else ""
            return escape_control_chars(f"by the API server, in a dry run of the job and a worker pod{outcome}")
    if field_errors := check_pod_offline(pod):
        raise errors.Invalid("the job's pods would be rejected", status=422, fields=tuple(field_errors))
    return escape_control_chars(f"on this machine only{cause}; the API server validates the pods in more detail")

"""Creates the CLI's short-lived pods wherever a job's workers are admitted.

A client cannot read the rules of webhooks and admission policies. So the smallest pod is tried first, and after each
refusal one that has more in common with a worker.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from disttrain.sdk import errors, paths
from disttrain.sdk.transport import Request, Transport
from disttrain_contract import labels
from disttrain_operator.core.pod_problems import classify_refusal
from disttrain_operator.manifests import raw, workload
from disttrain_operator.manifests.pod import get_compute_resources
from disttrain_operator.manifests.template import build_user_template, get_trainer, merge_templates

Raw = Mapping[str, Any]

_SMALL_CPU_LIMIT = "200m"


def add_job_labels(spec: Raw, metadata: Raw) -> Raw:
    """Return a job's spec with the job's own labels in its pod template, because workers inherit them."""
    inherited = {"metadata": {"labels": raw.strings(metadata, "labels")}}
    return {**spec, "template": merge_templates(inherited, raw.obj(spec, "template"))}


def add_worker_metadata(metadata: Raw, spec: Raw) -> dict[str, Any]:
    """Return a pod's metadata with the labels and annotations of a job's workers, except ours and Kueue's."""
    worker = raw.obj(build_user_template(spec), "metadata")
    merged = dict(metadata)
    for kind in ("labels", "annotations"):
        entries = raw.strings(worker, kind)
        if kept := {k: v for k, v in entries.items() if not k.startswith((workload.GROUP, labels.GROUP))}:
            merged[kind] = kept | merged.get(kind, {})
    return merged


def create_helper_pod(transport: Transport, namespace: str, pod: Raw, spec: Raw, *, dry_run: bool = False) -> None:
    """Create the first variant of a single-container pod that is admitted. `spec` is the job's spec, if known.

    Raises:
        Refused: No variant is admitted.
    """
    query = {"dryRun": "All"} if dry_run else {}
    refusals: list[errors.Refused] = []
    tried: list[Raw] = []
    for variant in _list_variants(pod, spec):
        if variant in tried:
            continue
        tried.append(variant)
        try:
            transport.send(Request(method="POST", path=paths.core(namespace, "pods"), query=query, body=variant))
        except errors.Refused as refusal:
            if not is_admission_refusal(refusal):
                raise
            refusals.append(refusal)
        else:
            return
    # A full quota or a policy says more than the wrong size of one variant.
    raise next((r for r in reversed(refusals) if classify_refusal(r.server_message) is None), refusals[-1])


def is_admission_refusal(refusal: errors.Refused) -> bool:
    """Return whether the object was refused for its contents, and not for the user's permissions."""
    return refusal.status in (400, 403, 422) and not (isinstance(refusal, errors.NotAllowed) and refusal.permission)


def _list_variants(pod: Raw, spec: Raw) -> Iterator[Raw]:
    worker = build_user_template(spec)

    def select(*fields: str) -> dict[str, Any]:
        return {name: worker["spec"][name] for name in fields if name in worker["spec"]}

    metadata = add_worker_metadata(pod["metadata"], spec)
    # A deadline puts a pod into another quota scope.
    similar = {name: value for name, value in pod["spec"].items() if name != "activeDeadlineSeconds"}
    similar["tolerations"] = [entry for entry in raw.objects(similar, "tolerations") if entry.get("key")]
    similar |= select("serviceAccountName", "priorityClassName")
    placed = similar | select("nodeSelector", "runtimeClassName", "schedulerName", "activeDeadlineSeconds")
    placed["tolerations"] = raw.items(worker["spec"], "tolerations")

    (container,) = pod["spec"]["containers"]
    devices = {"limits": {name: n for name, n in container["resources"]["limits"].items() if "/" in name}}
    memory = container["resources"]["limits"]["memory"]
    small = merge_templates({"limits": {"cpu": _SMALL_CPU_LIMIT, "memory": memory}}, devices)
    like_trainer = merge_templates(get_compute_resources(get_trainer(worker["spec"])), devices)
    for meta, fields in (
        (pod["metadata"], pod["spec"]),
        (metadata, pod["spec"]),
        (metadata, similar),
        (metadata, placed),
    ):
        # The second gets a LimitRange's defaults. The third fits a quota that is nearly used up, and any ratio.
        for resources in (container["resources"], devices, small, like_trainer):
            yield {**pod, "metadata": meta, "spec": fields | {"containers": [container | {"resources": resources}]}}

"""Read a job file and prepare its manifest for submission."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from disttrain.sdk.errors import BadInput
from disttrain.sdk.user_files import read_bytes, shorten
from disttrain_contract import labels

if TYPE_CHECKING:
    from disttrain_api import DistTrainJob

KUBECTL_HINT = "use kubectl apply -f FILE for files with other objects"


SERVER_METADATA = frozenset({
    "uid", "resourceVersion", "generation", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds",
    "managedFields", "selfLink",
})  # fmt: skip
"""Metadata that the API server assigns. Removing it allows the output of `get -o yaml` to be submitted again."""


def read(path: str) -> dict[str, Any]:
    """Read a YAML or JSON file that contains exactly one DistTrainJob. The path `-` means standard input.

    Raises:
        BadInput: If the file cannot be read or parsed, or contains anything else.
    """
    job, objects = read_with_objects(path)
    if objects:
        kinds = _list_kinds([job, *objects])
        raise BadInput(f"{path} contains other objects besides the job: {kinds}", hint=KUBECTL_HINT)
    return job


def read_with_objects(path: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the one DistTrainJob of a file, and the other objects in it.

    Raises:
        BadInput: If the file cannot be read or parsed, or does not contain exactly one job.
    """
    jobs, objects = read_all(path)
    if len(jobs) > 1:
        raise BadInput(f"{path} contains {len(jobs)} jobs; submit each from its own file")
    return jobs[0], objects


def read_all(path: str) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Return the DistTrainJobs of a file, and the other objects in it. A `List` stands for its items.

    Raises:
        BadInput: If the file cannot be read or parsed, or contains no job.
    """
    from disttrain.sdk.documents import load_all

    loaded = load_all(read_bytes(path), path)
    documents = [convert_whole_numbers(item) for document in loaded for item in _list_items(document)]
    jobs = [d for d in documents if isinstance(d, dict) and d.get("kind") == labels.KIND]
    kinds = _list_kinds(documents)
    if not jobs:
        raise BadInput(f"{path} contains no {labels.KIND}" + (f", only: {kinds}" if kinds else ": it is empty"))
    if not all(isinstance(d, dict) and isinstance(d.get("kind", ""), str) for d in documents):
        raise BadInput(f"{path} contains other objects besides the job: {kinds}", hint=KUBECTL_HINT)
    return jobs, [d for d in documents if d.get("kind") != labels.KIND]


def _list_items(document: Any) -> list[Any]:
    items = document.get("items") if isinstance(document, dict) else None
    return items if isinstance(items, list) else [document]


def convert_whole_numbers(value: Any) -> Any:
    """Turn numbers such as `2.0` and `1e3` into integers, as kubectl does."""
    if isinstance(value, dict):
        return {key: convert_whole_numbers(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [convert_whole_numbers(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) < 2**63 else value


def _list_kinds(documents: list[Any]) -> str:
    kinds = {str(d.get("kind")) if isinstance(d, dict) else type(d).__name__ for d in documents}
    return shorten(", ".join(sorted(kinds)), 200)


def prepare(job: Mapping[str, Any] | DistTrainJob, namespace: str) -> dict[str, Any]:
    """Return the manifest to send: without status and server-assigned metadata, and in `namespace` by default.

    Raises:
        BadInput: If the kind or API version is wrong, or the name is missing.
    """
    if not isinstance(job, Mapping):
        # Omit unset fields, so that the server applies its defaults and other managers can own them.
        job = job.model_dump(by_alias=True, exclude_unset=True, mode="json")
    manifest = dict(job)
    manifest.pop("status", None)
    if manifest.get("kind") != labels.KIND:
        raise BadInput(f"kind is {shorten(repr(manifest.get('kind')))}, not {labels.KIND}")
    if manifest.get("apiVersion") != labels.API_VERSION:
        version = shorten(repr(manifest.get("apiVersion")))
        raise BadInput(f"apiVersion is {version}, but this client supports only {labels.API_VERSION}")
    metadata = manifest.get("metadata")
    if not isinstance(metadata, Mapping) or not (metadata.get("name") or metadata.get("generateName")):
        raise BadInput("metadata.name is missing")
    manifest["metadata"] = {k: v for k, v in metadata.items() if k not in SERVER_METADATA}
    manifest["metadata"]["namespace"] = metadata.get("namespace") or namespace
    return manifest

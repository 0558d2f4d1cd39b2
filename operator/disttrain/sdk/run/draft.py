"""Builds the job of a run and selects its files. This is the part of a run that needs no cluster."""

from __future__ import annotations

import os
import secrets
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from importlib import metadata
from pathlib import Path

from disttrain.sdk import check, manifest
from disttrain.sdk.errors import BadInput, Invalid
from disttrain.sdk.installation import Installation
from disttrain.sdk.job import Job
from disttrain.sdk.run import archive
from disttrain.sdk.run.files import EntryKind, FileSelection, select_files
from disttrain.sdk.run.options import (
    DEFAULT_VOLUME,
    JobOptions,
    Manifest,
    apply_options,
    build_base_job,
    make_name_prefix,
    parse_secret,
)
from disttrain.sdk.run.packages import add_packages
from disttrain_contract import labels
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.template import fill_short_fields

IMAGE_VARIABLE = "DISTTRAIN_DEFAULT_IMAGE"
UNKNOWN_DIGEST = "0" * 64
"""Stands for the archive's digest until the files are packed."""
_SUFFIX_CHARACTERS = "bcdfghjklmnpqrstvwxz2456789"
"""Kubernetes' own choice, which has no vowels and so forms no words."""
_NOT_RESUMED = ("suspend",)


@dataclass(frozen=True, slots=True)
class Draft:
    """A job that still lacks its final name, its Secrets, its storage and its digest, and possibly its image.

    Attributes:
        job: The manifest, whose name is the prefix of a generated name.
        files: The files to upload, or None if the job's source is already there or is not an archive.
        has_default_storage: Whether the job has a volume only because nothing has chosen its storage.
    """

    job: Manifest
    files: FileSelection | None
    has_default_storage: bool = False


def draft_job(options: JobOptions, namespace: str, previous: Job | None, report: Callable[[str], None]) -> Draft:
    """Apply the options to the job file, to the job that is resumed, or else to an empty job.

    Raises:
        BadInput: An option is invalid, the files are too large, or the program is not among them.
    """
    if options.resume_job is not None and options.name not in (None, options.resume_job):
        raise BadInput("a resumed job keeps its name, which is also that of its folder", hint="remove --name")
    for secret in options.secrets:
        parse_secret(secret)
    job = check.without_nulls(manifest.prepare(_load_base(options, previous), namespace))
    if not isinstance(job.get("spec"), Mapping):
        raise BadInput(f"{options.filename} has no spec")
    meta = job["metadata"]
    if meta["namespace"] != namespace:
        raise BadInput(
            f"{options.filename} specifies namespace {meta['namespace']!r}, but the run is in {namespace!r}",
            hint=f"add --namespace {meta['namespace']}, or remove the namespace from the file",
        )
    generated = meta.pop("generateName", "")
    meta["name"] = make_name_prefix(options.name_prefix or str(meta.get("name") or generated))
    choices = (options.storage, options.claim, options.storage_size, options.storage_class, options.access_mode)
    is_inherited = (options.filename is not None or previous is not None) and "checkpoint" in job["spec"]
    is_private = "privacy" in raw.obj(job["spec"], "strategy")
    has_default_storage = not (any(choices) or options.remote or is_inherited or is_private)
    job["spec"] = {"checkpoint": {"volume": DEFAULT_VOLUME}} | job["spec"]
    job = apply_options(job, replace(options, secrets=()))
    if _needs_image(job["spec"]) and (image := os.environ.get(IMAGE_VARIABLE)):
        job["spec"]["image"] = image
    source = job["spec"].get("source") or {}
    is_repeated = previous is not None and not (options.command or options.entrypoint or options.filename)
    if is_repeated or (source and "archive" not in source):
        return Draft(add_packages(job, options, lambda name: False), None, has_default_storage)
    files = select_files(
        options.directory, include=options.include, exclude=options.exclude, extra_files=options.extra_files
    )
    archive.check_size(files, options.max_upload_bytes)
    archive.check_program(job["spec"], files, options.directory)
    job = add_packages(job, options, {e.name for e in files.entries if e.kind is EntryKind.FILE}.__contains__)
    for notice in archive.describe_selection(job["spec"], files, options.directory):
        report(notice)
    return Draft(set_digest(job, UNKNOWN_DIGEST), files, has_default_storage)


def apply_default_bucket(job: Manifest, installation: Installation) -> Manifest:
    """Return the job with the chart's bucket instead of its volume. Its own variables and account take precedence."""
    spec = apply_options(job, JobOptions(storage=installation.default_storage_url))["spec"]
    if secret := installation.default_storage_secret:
        spec["envFrom"] = [{"secretRef": {"name": secret}}, *raw.items(spec, "envFrom")]
    if (account := installation.default_storage_service_account) and "runtimeRef" not in spec:
        template = raw.obj(spec, "template")
        spec["template"] = {**template, "spec": {"serviceAccountName": account, **raw.obj(template, "spec")}}
    return job | {"spec": spec}


def _needs_image(spec: Manifest) -> bool:
    """Return whether a spec has neither an image nor a runtime, which may have one."""
    return "image" not in fill_short_fields(spec) and "runtimeRef" not in spec


def _load_base(options: JobOptions, previous: Job | None) -> Manifest:
    if options.filename is not None:
        return manifest.read(options.filename)
    if previous is None:
        return build_base_job(options)
    spec = {name: value for name, value in previous.raw["spec"].items() if name not in _NOT_RESUMED}
    if "checkpoint" in spec:  # A policy is a decision about one start. Never would discard the state to resume.
        spec["checkpoint"] = {k: v for k, v in spec["checkpoint"].items() if k not in ("resume", "resumeFromStep")}
    meta = {"name": previous.name, "labels": previous.raw["metadata"].get("labels")}
    return {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": meta, "spec": spec}


def generate_name(prefix: str) -> str:
    """Return a new job name, such as `train-x7k2p`."""
    return f"{prefix}-{''.join(secrets.choice(_SUFFIX_CHARACTERS) for _ in range(5))}"


def set_name(job: Manifest, name: str) -> Manifest:
    """Return the job with this name."""
    return job | {"metadata": job["metadata"] | {"name": name}}


def set_digest(job: Manifest, sha256: str) -> Manifest:
    """Return the job with an archive as its source."""
    return job | {"spec": job["spec"] | {"source": {"archive": {"sha256": sha256}}}}


def set_volume(job: Manifest, volume: Mapping[str, object]) -> Manifest:
    """Return the job with this `spec.checkpoint.volume`, and with the `whenDeleted` that it had."""
    checkpoint = job["spec"]["checkpoint"]
    kept = {name: value for name, value in (checkpoint.get("volume") or {}).items() if name == "whenDeleted"}
    return job | {"spec": job["spec"] | {"checkpoint": checkpoint | {"volume": kept | dict(volume)}}}


def list_changes(old: Mapping[str, object], new: Mapping[str, object]) -> list[str]:
    """Return the changes that make a spec a different run than another one, as the run record on the volume would."""

    def identify(spec: Mapping[str, object]) -> dict[str, object]:
        env = spec.get("env")
        return {
            "the files": spec.get("source"),
            "the command": [spec.get(name) or None for name in ("entrypoint", "command", "args")],
            "the image": spec.get("image"),
            "the packages": spec.get("pip"),
            "the variables": {v["name"]: v["value"] for v in env if "value" in v} if isinstance(env, list) else {},
        }

    before, after = identify(fill_short_fields(old)), identify(fill_short_fields(new))
    return [name for name in before if before[name] != after[name]]


def build_manifest_offline(options: JobOptions, namespace: str, report: Callable[[str], None]) -> Manifest:
    """Return the job that a run would submit, without the cluster's defaults. It is validated on this machine.

    Raises:
        BadInput: An option is invalid, or needs a cluster.
        Invalid: The job is invalid.
    """
    for secret in options.secrets:
        if not parse_secret(secret)[1]:
            raise BadInput(
                f"the keys of Secret {secret!r} are unknown without a cluster", hint=f"name them: --secret {secret}:KEY"
            )
    draft = draft_job(options, namespace, None, report)
    job = apply_options(draft.job, JobOptions(secrets=options.secrets, env=options.env))
    job = set_name(job, options.resume_job or options.name or generate_name(job["metadata"]["name"]))
    if _needs_image(job["spec"]):
        job["spec"] = {"image": f"local.invalid/disttrain/trainer:{metadata.version('disttrain')}"} | job["spec"]
    if draft.files is not None:
        with tempfile.TemporaryDirectory(prefix="disttrain-") as directory:
            job = set_digest(job, archive.pack_files(draft.files, Path(directory, "source")).sha256)
    if problems := check.check(job):
        raise Invalid("the job is invalid", status=422, fields=tuple(problems))
    return job

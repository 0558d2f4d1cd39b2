"""Gives a job on a cluster new files, packages or a command. `Client.update` calls it, for `disttrain run --update`.

The API server checks the change before anything is uploaded, and the job changes last, so an interrupted upload leaves
it as it was.
"""

from __future__ import annotations

import tempfile
import uuid
from collections.abc import Callable, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any

from disttrain.sdk import errors
from disttrain.sdk.cluster import ClusterClient
from disttrain.sdk.helper_pods import add_job_labels
from disttrain.sdk.job import Job
from disttrain.sdk.run import archive
from disttrain.sdk.run.draft import list_changes
from disttrain.sdk.run.files import EntryKind, FileSelection, select_files
from disttrain.sdk.run.options import JobOptions, Manifest, apply_options
from disttrain.sdk.run.packages import extend_packages
from disttrain.sdk.run.starter import SourceUpload
from disttrain_contract.launch_line import find_spec_problem

OPTIONS = frozenset({
    "command", "pip", "packages", "hold_seconds", "directory", "extra_files", "include", "exclude", "max_upload_bytes",
})  # fmt: skip
"""The fields of `JobOptions` that an update can have."""


def update_job(client: ClusterClient, name: str, options: JobOptions, report: Callable[[str], None]) -> Job:
    """Upload the files if the job runs an upload, and change its spec. See `Client.update`."""
    _check_options(options)
    job = client.get_job(name)
    if job.finished:
        raise errors.BadInput(
            f"job {name} has already {job.state.lower()}, so it has no pods to update",
            hint=f"replace --update with --resume {name} --checkpoint-resume Always, and give the command. With "
            "--hold, a job waits for an update instead of failing",
        )
    old = job.raw["spec"]
    new = apply_options({"spec": old}, options)
    if problem := find_spec_problem(new["spec"]):
        raise errors.BadInput(f"the job cannot run this command: {problem}")
    files = _select_files(new["spec"], options, report)
    uploaded = {entry.name for entry in files.entries if entry.kind is EntryKind.FILE} if files is not None else set()
    new = extend_packages(new, options, uploaded.__contains__)
    with tempfile.TemporaryDirectory(prefix="disttrain-") as directory:
        upload = SourceUpload(files, Path(directory, "source.tar.gz"), report)
        new = upload.add_digest(new)
        patch = _build_patch(job, new["spec"], has_files=files is not None)
        client.patch_job(job, patch, dry_run=True)
        if "source" in patch:
            spec = add_job_labels(job.spec, job.raw["metadata"])  # The pod resembles the workers.
            with client.open_volume(job.claim_name, spec, writable=True, on_status=report) as volume:
                upload.send(volume, name)
    updated = client.patch_job(job, patch)
    if changes := list_changes(old, new["spec"]):
        report(f"job {name} continues with a change of {' and '.join(changes)}")
    elif "revision" in patch:
        report(f"job {name} continues with the present content of its source and its volumes")
    else:
        report(f"the code of job {name} is unchanged, and it now waits {options.hold_seconds} s for a fix")
    return updated


def _check_options(options: JobOptions) -> None:
    defaults = JobOptions()
    names = [f.name for f in fields(options) if getattr(options, f.name) != getattr(defaults, f.name)]
    if others := [name.replace("_", " ") for name in names if name not in OPTIONS]:
        raise errors.BadInput(
            "an update keeps the job's pods, so it can change only the files, the command, the packages and the "
            f"hold, but not: {', '.join(others)}",
            hint="remove these options, or suspend the job and continue with --resume JOB --checkpoint-resume Always",
        )


def _select_files(spec: Manifest, options: JobOptions, report: Callable[[str], None]) -> FileSelection | None:
    if "archive" not in (spec.get("source") or {}):
        return None
    files = select_files(
        options.directory, include=options.include, exclude=options.exclude, extra_files=options.extra_files
    )
    archive.check_size(files, options.max_upload_bytes)
    archive.check_program(spec, files, options.directory)
    for notice in archive.describe_selection(spec, files, options.directory):
        report(notice)
    return files


def _build_patch(job: Job, spec: Mapping[str, Any], *, has_files: bool) -> Manifest:
    """Return the fields of the spec that change. None removes a field."""
    old = job.raw["spec"]
    names = "source", "command", "args", "pip"
    patch = {name: spec.get(name) for name in names if spec.get(name) != old.get(name)}
    if not patch and not has_files:  # Only the job can tell whether its ConfigMap, branch or volume has changed.
        patch["revision"] = uuid.uuid4().hex[:8]
    seconds = (spec.get("recovery") or {}).get("holdSeconds")
    if seconds != (old.get("recovery") or {}).get("holdSeconds"):
        patch["recovery"] = {"holdSeconds": seconds}
    if not patch:
        raise errors.BadInput(
            f"job {job.name} already has these files and this command",
            hint="save your edit, and run this in the directory that you have uploaded; `disttrain run --list-files` "
            "shows what is left out",
        )
    return patch

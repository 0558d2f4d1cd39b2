"""Copies local files to the volume of an existing job, for `Client.upload` and `disttrain cp`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from disttrain.sdk import errors
from disttrain.sdk.cluster import ClusterClient
from disttrain.sdk.helper_pods import add_job_labels
from disttrain.sdk.run.storage import Claims, build_claim
from disttrain.sdk.volume import upload
from disttrain.sdk.volume.access import Progress


def upload_to_job(
    client: ClusterClient,
    name: str,
    source: str | Path,
    path: str,
    *,
    on_status: Callable[[str], None] = lambda line: None,
    on_progress: Progress = lambda done, total: None,
) -> upload.Uploaded:
    """See `Client.upload`. A job that was created suspended has no claim yet, and gets it here."""
    entries = upload.list_local_entries(source)
    job = client.get_job(name)
    if not job.claim_name:
        raise errors.BadInput(
            f"job {name} has no volume to copy files to",
            hint="set spec.checkpoint.volume, or let the script read the files from a bucket",
        )
    claims = Claims(client.transport, client.namespace)
    requested = job.spec["checkpoint"]["volume"]
    if "claimName" not in requested and claims.find(job.claim_name) is None:
        with suppress(errors.Conflict):  # The operator has just created it.
            claims.create(build_claim(name, requested))
    spec = add_job_labels(job.spec, job.raw["metadata"])
    with client.open_volume(job.claim_name, spec, writable=True, on_status=on_status) as volume:
        target = upload.choose_target(volume, name, job.spec, path, entries[0])
        return upload.upload_entries(volume, entries, target, on_progress)

"""Finds the claim of a job, even after the job was deleted, and the places on it that a path may mean."""

from __future__ import annotations

import errno
import posixpath
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from disttrain.sdk import errors
from disttrain.sdk.job import Job
from disttrain.sdk.volume import manifest
from disttrain.sdk.volume.access import Volume
from disttrain_contract import env, labels, paths
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.template import fill_short_fields, list_mounts

Raw = Mapping[str, Any]

MAX_SEARCHED_CLAIMS = 6
"""Each claim that is searched for the folder of a deleted job takes a pod."""
_MOUNT = str(paths.CHECKPOINT_MOUNT)


@dataclass(frozen=True, slots=True)
class Place:
    """A path on a claim. `claim` is None for the job's own."""

    path: str
    claim: str | None = None


def check_job_name(name: str) -> None:
    """Raise BadInput unless a job can have this name, which becomes a part of paths."""
    if not name:
        raise errors.BadInput("the job's name is empty")
    if not re.fullmatch(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?", name):
        raise errors.BadInput(f"{name!r} is not the name of a job")


def list_working_directories(name: str, spec: Raw) -> list[str]:
    """Return the paths in the job's pods that may be its working directory, the most likely one first."""
    job_dir = f"{_MOUNT}/{name}"
    copy = f"{job_dir}/{paths.WORK}"
    requested = str(spec.get("workingDir") or "")
    variables = {
        str(v.get("name")): str(v["value"]) for v in raw.objects(fill_short_fields(spec), "env") if "value" in v
    }
    variables[env.JOB_DIR] = job_dir
    requested = re.sub(r"\$\((\w+)\)", lambda match: variables.get(match[1], match[0]), requested)
    return list(dict.fromkeys((posixpath.normpath(posixpath.join(copy, requested)), copy)))


def list_places(name: str, spec: Raw, path: str) -> list[Place]:
    """Return the places that a path may mean, the most likely place first.

    A relative path starts in the working directory, or else in the job's folder. An absolute one starts in the job's
    folder, or else is a path in the job's pods, which may lie on another claim of the job.
    """
    job_dir = f"{_MOUNT}/{name}"
    if path.startswith("/"):
        candidates = [f"{job_dir}/{path}", path]
    else:
        candidates = [f"{start}/{path}" for start in (*list_working_directories(name, spec), job_dir)]
    places = (_find_place(spec, posixpath.normpath("/" + candidate.lstrip("/"))) for candidate in candidates)
    return list(dict.fromkeys(place for place in places if place is not None and place != Place("")))


def _find_place(spec: Raw, path: str) -> Place | None:
    mounts = {_MOUNT: Place("")}
    for entry, volume in list_mounts(spec):
        if claim := raw.text(raw.obj(volume, "persistentVolumeClaim"), "claimName"):
            mounts[posixpath.normpath(str(entry.get("mountPath")))] = Place(raw.text(entry, "subPath") or "", claim)
    for mount in sorted(mounts, key=len, reverse=True):
        if f"{path}/".startswith(f"{mount}/"):
            inner = posixpath.join(mounts[mount].path, path[len(mount) + 1 :])
            return Place(inner.strip("/"), mounts[mount].claim)
    return None


def choose_claims_to_search(claims: Sequence[Raw], jobs: Sequence[Job], pods: Sequence[Raw]) -> list[str]:
    """Return the claims that may be the shared claim of a deleted job, the most likely one first.

    Claims that were created for another job, and claims that another application has attached to its node, are not.
    """
    named = {((job.spec.get("checkpoint") or {}).get("volume") or {}).get("claimName") for job in jobs}
    foreign = [p for p in pods if not str(_get_labels(p).get(labels.MANAGED_BY, "")).startswith("disttrain")]

    def is_candidate(claim: Raw) -> bool:
        name = claim["metadata"]["name"]
        modes = manifest.get_access_modes(claim)
        if not manifest.is_bound(claim) or "deletionTimestamp" in claim["metadata"]:
            return False
        if claim["spec"].get("volumeMode") == "Block" or modes == ["ReadOnlyMany"]:
            return False
        is_free = manifest.is_shared(claim) or not manifest.find_holders(name, foreign)
        return name in named or (labels.JOB not in _get_labels(claim) and is_free)

    def rank(claim: Raw) -> tuple[bool, bool, str]:
        return claim["metadata"]["name"] not in named, not manifest.is_shared(claim), claim["metadata"]["name"]

    return [claim["metadata"]["name"] for claim in sorted(filter(is_candidate, claims), key=rank)]


def search_claims(name: str, claims: Sequence[str], make_volume: Callable[[str], Volume]) -> tuple[Volume | None, str]:
    """Return the volume that has a job's folder, or None with a description of the search.

    Raises:
        BadInput: Several claims have such a folder.
    """
    found = []
    notes = [f"{claim} (not searched)" for claim in claims[MAX_SEARCHED_CLAIMS:]]
    with ExitStack() as pods:
        started = []
        for claim in claims[:MAX_SEARCHED_CLAIMS]:  # The pods start at the same time.
            volume = pods.enter_context(make_volume(claim))
            try:
                started.append(volume.start())
            except errors.VolumeError as error:
                notes.append(f"{claim} ({error})")
        for volume in started:
            try:
                if has_folder(volume, name):
                    found.append(volume)
                    continue
                notes.append(volume.claim)
            except (errors.VolumeError, errors.TimedOut) as error:
                notes.append(f"{volume.claim} ({error})")
            volume.close()
        if len(found) > 1:
            which = " and ".join(volume.claim for volume in found)
            raise errors.BadInput(f"the claims {which} have files of a job {name}", hint="choose one with --claim")
        if found:
            pods.pop_all()  # The others are closed, or have no pod.
    return (found[0] if found else None), ", ".join(sorted(notes))


def has_folder(volume: Volume, name: str) -> bool:
    """Return whether the volume has a job's folder, and switch to its owner, because some files are private.

    This is for a deleted job, whose user is no longer known.
    """
    try:
        try:
            folder = volume.describe(name)
        except errors.VolumeError as error:
            if error.code != errno.EACCES:
                raise
            root = volume.describe("")
            volume.switch_user(root.uid or volume.get_user(), root.gid)
            folder = volume.describe(name)
    except errors.NoSuchFile:
        return False
    if folder.kind == "directory" and folder.uid not in (0, volume.get_user()):
        volume.switch_user(folder.uid, folder.gid)
    return folder.kind == "directory"


def _get_labels(raw: Raw) -> Raw:
    return dict(raw["metadata"].get("labels") or {})

"""Lists the files of the committed checkpoints in remote storage, by their paths in a job's directory."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from disttrain_contract import paths
from disttrain_runtime import run_record
from disttrain_runtime.checkpoint.manifest import MAX_BYTES, RejectedError, decode
from disttrain_runtime.checkpoint.remote.checkpoints import name_holder
from disttrain_runtime.checkpoint.remote.claim import MAX_CLAIM_BYTES, decode_claim, parse_step, select_trusted
from disttrain_runtime.checkpoint.remote.objects import index_holders
from disttrain_runtime.checkpoint.remote.store import Store

FILES = "files"
INDEX = "index"
"""The folders in which a job without a volume keeps its other files."""
_RECORD_KEY = re.compile(
    rf"(?P<directory>(?P<stage>stages/[^/]+/|)(?P<call>{paths.CALL_PREFIX}\d+/|){paths.CHECKPOINTS}(-(?P<number>\d+))?)"
    rf"/{re.escape(paths.RUN_RECORD)}"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredFile:
    """One version of a file or a symbolic link, or the record of its deletion."""

    key: str = ""
    """The object with the contents, or their hold. See `objects.locate_data`."""
    size: int = 0
    sha256: str = ""
    modified_ns: int = 0
    mode: int = 0o644
    link: str = ""
    version: int = 0
    """The time of the change in nanoseconds, but always above the version that it replaces. The highest one counts."""
    downloaded_version: int = 0
    """The last version of another pod that the writer had."""
    first_version: int = 0
    """When the writer first gave it other contents in this incarnation, or 0 if it has not."""
    worker: int = 0
    """The group rank of the writer."""

    @property
    def is_deleted(self) -> bool:
        """Whether this only records a deletion."""
        return not self.key and not self.link


def list_checkpoint_files(store: Store, job_uids: Collection[str]) -> dict[str, StoredFile]:
    """Return the files of the checkpoints that belong to these jobs, or to any if none is given. Raises StoreError."""
    times: dict[str, int] = {}
    for name in set(store.list_directories("")) - {FILES, INDEX, paths.SOURCES}:
        times |= store.list_files(name)
    records = sorted(filter(None, map(_RECORD_KEY.fullmatch, times)), key=lambda match: int(match["number"] or 1))
    files: dict[str, StoredFile] = {}
    for (stage, call), match in {(match["stage"], match["call"]): match for match in records}.items():
        record = run_record.decode_record(store.get(match[0], run_record.MAX_RECORD_BYTES))
        if job_uids and (record is None or record.job_uid not in job_uids):
            continue
        found = _list_directory(store, stage + call, match["directory"], times)
        files |= {f"{stage}{paths.CHECKPOINTS}/{call}{name}": file for name, file in found}
    return files


def _list_directory(
    store: Store, root: str, directory: str, times: Mapping[str, int]
) -> Iterator[tuple[str, StoredFile]]:
    claim = decode_claim(store.get(root + paths.FENCE, MAX_CLAIM_BYTES) or b"")
    names = {key.removeprefix(f"{directory}/").removesuffix(f"/{paths.MANIFEST}") for key in times}
    holders = index_holders(times)
    for name in {parse_step(name): name for name in reversed(select_trusted(names, claim))}.values():
        key = f"{directory}/{name}/{paths.MANIFEST}"
        if (data := store.get(key, MAX_BYTES)) is None:
            continue
        folder = paths.step_dir_name(parse_step(name) or 0)
        digest = hashlib.sha256(data).hexdigest()
        yield f"{folder}/{paths.MANIFEST}", StoredFile(key=key, size=len(data), sha256=digest, modified_ns=times[key])
        try:
            manifest = decode(data)[0]
        except RejectedError:
            continue  # The reader reports the damaged manifest.
        held = holders.get(name_holder(directory, manifest, manifest.step), {})
        for entry in manifest.files:
            location = held.get(entry.sha256, f"{directory}/{name}/{entry.name}")
            file = StoredFile(key=location, size=entry.bytes, sha256=entry.sha256, modified_ns=times[key])
            yield f"{folder}/{entry.name}", file

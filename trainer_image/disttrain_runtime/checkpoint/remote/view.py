"""Presents the files that a job without a volume has in its bucket in the layout of a job's directory.

It only reads.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from disttrain_contract import paths
from disttrain_runtime import run_record
from disttrain_runtime.checkpoint.manifest import MAX_BYTES, RejectedError, decode
from disttrain_runtime.checkpoint.remote.checkpoints import name_holder
from disttrain_runtime.checkpoint.remote.claim import MAX_CLAIM_BYTES, decode_claim, parse_step, select_trusted
from disttrain_runtime.checkpoint.remote.index import FILES, INDEX, StoredFile, merge_indexes, read_indexes
from disttrain_runtime.checkpoint.remote.objects import index_holders, locate_data
from disttrain_runtime.checkpoint.remote.store import Store

__all__ = ["StoredFile", "list_checkpoint_files", "list_job_files"]

_RECORD_KEY = re.compile(
    rf"(?P<directory>(?P<stage>stages/[^/]+/|)(?P<call>{paths.CALL_PREFIX}\d+/|){paths.CHECKPOINTS}(-(?P<number>\d+))?)"
    rf"/{re.escape(paths.RUN_RECORD)}"
)


def list_job_files(store: Store) -> dict[str, StoredFile]:
    """Return the job's files and committed checkpoints by their path in the job's directory. Raises StoreError."""
    index = merge_indexes(read_indexes(store))
    files = {name: replace(f, key=locate_data(f.key)) for name, f in index.files.items() if not f.is_deleted}
    return files | list_checkpoint_files(store, index.job_uids)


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

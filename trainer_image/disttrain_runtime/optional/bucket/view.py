"""Presents the files that a job without a volume has in its bucket in the layout of a job's directory.

It only reads.
"""

from __future__ import annotations

from dataclasses import replace

from disttrain_runtime.checkpoint.remote.listing import StoredFile, list_checkpoint_files
from disttrain_runtime.checkpoint.remote.objects import locate_data
from disttrain_runtime.checkpoint.remote.store import Store
from disttrain_runtime.optional.bucket.index import merge_indexes, read_indexes


def list_job_files(store: Store) -> dict[str, StoredFile]:
    """Return the job's files and committed checkpoints by their path in the job's directory. Raises StoreError."""
    index = merge_indexes(read_indexes(store))
    files = {name: replace(f, key=locate_data(f.key)) for name, f in index.files.items() if not f.is_deleted}
    return files | list_checkpoint_files(store, index.job_uids)

"""Stores a folder or an exported model below a prefix in a bucket, and reads each file back to verify it.

A file that is already there with the same contents is kept, so an upload can be repeated. Without `overwrite`, any
other file below the prefix refuses the upload before it writes one. With it, only the weights of another model do.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path, PurePosixPath

from disttrain_contract.artifacts import Artifact
from disttrain_contract.checkpoint_files import StoredCheckpoint
from disttrain_contract.export import ExportedFile, list_task_files
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect
from disttrain_runtime.optional.artifacts.files import (
    ProgressCounter,
    TransferError,
    check_paths,
    is_selected,
    run_in_threads,
)
from disttrain_runtime.system.durable import CHUNK

LOCK = ".disttrain-upload"
"""The object that names the job whose upload is in progress."""
CONCURRENT_FILES = 8
_TEMPORARY_PREFIXES = (".disttrain-", ".nfs")
_WEIGHTS = re.compile(r"(adapter_|(diffusion_)?pytorch_)?model(-\d+-of-\d+)?\.(safetensors|bin)")
"""The files among which `from_pretrained` chooses by their names, and not by their age."""
_ADAPTER_CONFIG = "adapter_config.json"


def check_unused(artifact: Artifact, *, may_have_files: bool) -> None:
    """Raise TransferError or StoreError if the destination cannot be listed, or has files that it must not have."""
    names = (name for name, size, _ in connect(artifact.uri).list_versions() if size and name != LOCK)
    if (name := next(names, None)) is not None and not may_have_files:
        raise _describe_conflict(artifact, name)


def upload(
    artifact: Artifact, folder: Path, owner: str, report: Callable[[str], None], bases: Mapping[str, Mapping[str, str]]
) -> None:
    """Store and verify an output. Raises TransferError, StoreError, or OSError if the volume fails.

    Args:
        artifact: The output.
        folder: Its folder or, for an exported model, that of the checkpoint.
        owner: The namespace and the name of the job.
        report: Receives the progress.
        bases: For the folder of each input from the Hub, the fields that name it in an adapter's configuration.
    """
    found = dict(_list_folder(folder, "")) if artifact.path else _list_model(folder)
    files = {name: file for name, file in found.items() if is_selected(artifact, name)}
    if not files:
        raise TransferError(
            f"{folder} has no files{' that pass include and exclude' if found else ''}. Correct path, which starts at "
            "the job's directory. A job with spec.source saves its relative paths below work/"
        )
    check_paths(list(files))
    files |= {name: _name_base(files[name], bases) for name in files if PurePosixPath(name).name == _ADAPTER_CONFIG}
    store = connect(artifact.uri)
    progress = ProgressCounter(report, sum(file.size for file in files.values()))

    def count(
        chunks: Iterable[bytes | bytearray], update_digest: Callable[[bytes | bytearray], None]
    ) -> Iterator[bytes]:
        for chunk in chunks:
            update_digest(chunk)
            progress.add(len(chunk))
            yield bytes(chunk)

    def send(name: str) -> None:
        digest = hashlib.sha256()
        store.write(name, count(files[name].read(), digest.update), files[name].size)
        if _hash_stored(store, name) != digest.digest():
            store.delete([name])  # The next attempt would take it for somebody else's file.
            raise TransferError(f"{name} has other contents in the bucket than were sent. Check the storage service")

    with _lock(store, owner):
        stored = _find_stored(store, artifact, files)
        progress.add(sum(files[name].size for name in stored))
        # An export holds a whole tensor in memory for each file.
        run_in_threads(send, sorted(files.keys() - stored), CONCURRENT_FILES if artifact.path else 1)


def _name_base(file: ExportedFile, bases: Mapping[str, Mapping[str, str]]) -> ExportedFile:
    """Return an adapter's configuration with the origin of its base model, whose folder exists only in this job."""
    try:
        config = json.loads(b"".join(file.read()))
        config |= bases[os.path.normpath(config["base_model_name_or_path"])]
    except (ValueError, KeyError, TypeError):  # It names another model, or is no file of peft.
        return file
    data = json.dumps(config, indent=2, sort_keys=True).encode()
    return ExportedFile(len(data), lambda: iter([data]))


def _find_stored(store: Store, artifact: Artifact, files: Mapping[str, ExportedFile]) -> Collection[str]:
    """Return the files that the bucket already has. Raises TransferError if it has others that must stay."""
    stored: set[str] = set()

    def compare(name: str) -> None:
        if name in files and _hash_stored(store, name) == _hash(files[name].read()):
            stored.add(name)
        elif not artifact.overwrite:
            raise _describe_conflict(artifact, name)

    # An empty object may stand for a folder.
    names = [name for name, size, _ in store.list_versions() if name != LOCK and (size or name in files)]
    run_in_threads(compare, names, CONCURRENT_FILES if artifact.path else 1)
    if stale := _list_stale_weights(names, files):
        raise TransferError(
            f"{artifact.uri} has weights that this output does not replace, such as {stale[0]}, and "
            "from_pretrained could load them instead of the new ones. Delete them, or choose another storageUri"
        )
    return stored


def _list_stale_weights(existing: Iterable[str], new: Collection[str]) -> list[str]:
    """Return the weights files that would remain in a folder that gets new ones."""

    def select(names: Iterable[str]) -> list[PurePosixPath]:
        return [path for path in map(PurePosixPath, names) if _WEIGHTS.fullmatch(path.name)]

    folders = {path.parent for path in select(new)}
    return sorted(str(path) for path in select(existing) if path.parent in folders and str(path) not in new)


def _describe_conflict(artifact: Artifact, name: str) -> TransferError:
    return TransferError(
        f"{artifact.uri} already has other files, such as {name}. Choose another storageUri, delete them, or set "
        "overwrite: true"
    )


@contextmanager
def _lock(store: Store, owner: str) -> Iterator[None]:
    """Keep two jobs from mixing their files. A later pod of the same job takes the lock over."""
    store.put_if_absent(LOCK, owner.encode())
    if (holder := (store.get(LOCK, 1024) or b"").decode(errors="replace")) != owner:
        raise TransferError(f"job {holder} is uploading to it. If that job is gone, delete {store.url}/{LOCK}")
    try:
        yield
    finally:
        with suppress(StoreError):  # The credentials may allow no deletions.
            store.delete([LOCK])


def _hash_stored(store: Store, name: str) -> bytes | None:
    return _hash(store.read(name)) if store.exists(name) else None


def _hash(chunks: Iterable[bytes | bytearray]) -> bytes:
    digest = hashlib.sha256()
    for chunk in chunks:
        digest.update(chunk)
    return digest.digest()


def _list_model(checkpoint: Path) -> dict[str, ExportedFile]:
    try:
        files, warnings = list_task_files(StoredCheckpoint.open(checkpoint), with_base=False)
    except ValueError as error:
        raise TransferError(f"checkpoint {checkpoint} is damaged: {error}") from None
    if not files:
        raise TransferError(f"checkpoint {checkpoint} has no module called model. Name a folder with path instead")
    for warning in warnings:
        print(warning, flush=True)
    return files


def _list_folder(folder: Path, prefix: str, parents: tuple[Path, ...] = ()) -> Iterator[tuple[str, ExportedFile]]:
    """Yield the files below a folder. A bucket has no links, so they are followed, unless they form a cycle."""
    if not folder.is_dir() or (real := folder.resolve()) in parents:
        return
    for path in (path for path in folder.iterdir() if not path.name.startswith(_TEMPORARY_PREFIXES)):
        if path.is_file():
            yield prefix + path.name, ExportedFile(path.stat().st_size, partial(_read_file, path))
        elif not path.exists():
            print(f"{path} is left out, because it is a link to a file that this pod does not have", flush=True)
        else:
            yield from _list_folder(path, f"{prefix}{path.name}/", (*parents, real))


def _read_file(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        yield from iter(partial(file.read, CHUNK), b"")

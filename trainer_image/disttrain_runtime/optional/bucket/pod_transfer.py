"""Moves the files of a checkpoint between pods that share no volume, over the process group.

A save sends only its small files to rank zero, and each pod uploads its large ones. The first rank of each pod acts
for it. A disk error on one rank never leaves another one waiting.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import torch

from disttrain_contract import paths
from disttrain_runtime.checkpoint.remote.objects import SMALL_FILE_BYTES
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import StorageError
from disttrain_runtime.recovery.saving.job_directory import Gathered, list_signatures
from disttrain_runtime.system.durable import Signature

CHUNK = 16 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class _Listing:
    """The size in bytes of each file that a pod has written, by its name."""

    sizes: dict[str, int]


class PodTransfer:
    """The transfers of one process group. `on_progress` is called after each chunk."""

    def __init__(self, group: Group, job_dir: Path, on_progress: Callable[[], object]) -> None:
        self._group = group
        self._job_dir = job_dir
        self._on_progress = on_progress
        self._first_ranks = range(0, group.world_size, group.local_world_size)
        self._problem = ""

    def gather(
        self, directory: Path, before: Mapping[str, Signature] | None = None, *, sends_all: bool = False
    ) -> Gathered:
        """Move the small files that the other pods have written in `directory` to rank zero's pod. Collective.

        Args:
            directory: The same directory in each pod. Of several files with one name, the first pod's file counts.
            before: Its files before the save, which stay where they are. Without it, only `Gathered.kept` stays.
            sends_all: Whether to copy the large files too.
        """
        group = self._group
        group.barrier()
        listings = self._exchange_listings(directory, before or {})
        limit = math.inf if sends_all else SMALL_FILE_BYTES
        owners = {name: rank for rank in reversed(self._first_ranks) for name in listings[rank]}
        kept = {name: rank for name, rank in owners.items() if rank and listings[rank][name] > limit}
        for rank in self._first_ranks[1:]:
            for name in (name for name in listings[rank] if owners[name] == rank and name not in kept):
                if group.rank in (0, rank):
                    ends = (rank, None) if group.is_rank_zero else (None, 0)
                    self._copy(directory / name, listings[rank][name], *ends)
            group.barrier()
            self._on_progress()
        if group.is_rank_zero:
            for name in kept:
                with self._record_problem():
                    (directory / name).unlink(missing_ok=True)  # It would be left from an earlier save of this step.
        problem = self._exchange_problems()
        own = tuple(name for name, rank in kept.items() if rank == group.rank)
        if group.rank in self._first_ranks[1:] and not (problem or sends_all):
            with suppress(OSError):
                for name in listings[group.rank].keys() - own:
                    if before is None or owners[name] == group.rank:
                        (directory / name).unlink()
                if not list_signatures(directory):
                    shutil.rmtree(directory)
        return Gathered(problem, bool(kept), own)

    def broadcast(self, directory: Path) -> Path:
        """Copy a directory of rank zero to all other pods, and return where this rank finds it. Collective.

        The copy lasts until the next broadcast.

        Raises:
            StorageError: A pod cannot store it.
        """
        group = self._group
        if group.rank >= group.local_world_size:
            directory = self._job_dir / paths.CHECKPOINT_TRANSFERS / "received" / directory.name
        group.barrier()
        if group.rank in self._first_ranks[1:]:
            shutil.rmtree(directory.parent, ignore_errors=True)
        listing = self._exchange_listings(directory, {})[0]
        # Each pod forwards to the next one, so rank zero sends the files only once.
        source = group.rank - group.local_world_size if group.rank else None
        target = next((rank for rank in self._first_ranks if rank > group.rank), None)
        for name, size in listing.items():
            if group.rank in self._first_ranks:
                self._copy(directory / name, size, source, target)
            group.barrier()
            self._on_progress()
        if problem := self._exchange_problems():
            raise StorageError(f"{directory.name} was not copied to all pods: {problem}")
        return directory

    def _exchange_listings(self, directory: Path, before: Mapping[str, Signature]) -> list[dict[str, int]]:
        self._problem = ""
        sizes = {}
        if self._group.rank in self._first_ranks:
            with self._record_problem():
                sizes = {name: now[1] for name, now in list_signatures(directory).items() if now != before.get(name)}
        return [listing.sizes for listing in self._group.all_gather(_Listing(sizes))]

    def _exchange_problems(self) -> str:
        return next(filter(None, self._group.all_gather_bytes(self._problem.encode())), b"").decode()

    def _copy(self, path: Path, size: int, source: int | None, target: int | None) -> None:
        """Read a file or receive it from the rank `source`, and send it to the rank `target` if there is one."""
        if source is not None:
            with self._record_problem():
                path.parent.mkdir(parents=True, exist_ok=True)
                path.unlink(missing_ok=True)  # It may be linked to a committed checkpoint.
                path.touch()
        for offset in range(0, size, CHUNK):
            buffer = bytearray(min(CHUNK, size - offset))
            tensor = torch.frombuffer(buffer, dtype=torch.uint8)
            if source is None:
                with self._record_problem(), path.open("rb") as reader:
                    reader.seek(offset)
                    if reader.readinto(buffer) != len(buffer):
                        raise OSError(f"{path} was truncated")
            else:
                self._group.receive(tensor, source)
                with self._record_problem(), path.open("ab") as writer:
                    writer.write(buffer)
            if target is not None:
                self._group.send(tensor, target)
            self._on_progress()

    @contextmanager
    def _record_problem(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._problem = f"the disk of rank {self._group.rank} failed ({error}). Check its ephemeral storage"

"""The request that a rank sends to its writer process, and its encoding on the Unix socket between them.

A frame consists of two lengths, a JSON body and the concatenated headers of all files. Tensor data is not sent: the
file descriptors of the shared memory are attached to the lengths instead.
"""

from __future__ import annotations

import json
import socket
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import CheckpointMetadata, Fingerprint, ParameterShape, Sampling
from disttrain_runtime.checkpoint.sharded import ShardedTarget
from disttrain_runtime.checkpoint.snapshot import SharedMemory, Snapshot, SnapshotFile

_LENGTHS = struct.Struct("<QQ")
_MAX_DESCRIPTORS = 253
"""The kernel's limit of descriptors per message. Each file with tensors takes one or two."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SaveRequest:
    """Everything needed for one save. The writer process keeps no job state between requests."""

    job_dir: Path
    holder: FenceHolder
    claimant: str
    lazy_claim: bool = False
    """See `Fence`."""
    keep: int
    """The number of checkpoints to retain."""
    rejected: tuple[int, ...]
    """Steps whose checkpoints failed verification."""
    best: tuple[int, ...] = ()
    """Steps with the best evaluations, best first. Retention keeps the first one that exists."""
    began: float
    """The start of the save on the monotonic clock, which all processes of a machine share."""
    metadata: CheckpointMetadata
    snapshot: Snapshot
    sharded: ShardedTarget | None = None
    """None if this rank writes the entire checkpoint."""

    @property
    def fence(self) -> Fence:
        """The fence of the requesting rank."""
        return Fence(self.job_dir, self.holder, self.claimant, lazy_claim=self.lazy_claim)

    def send(self, connection: socket.socket) -> None:
        """Send the request. Raises OSError if the writer process has exited."""
        files = self.snapshot.files
        body = json.dumps(_encode(self), separators=(",", ":")).encode()
        headers = b"".join(file.header for file in files.values())
        descriptors = [memory.fd for file in files.values() for memory in file.memories]
        socket.send_fds(connection, [_LENGTHS.pack(len(body), len(headers))], descriptors)
        connection.sendall(body)
        connection.sendall(headers)


def receive(connection: socket.socket) -> SaveRequest | None:
    """Receive the next request, or return None if the rank has closed the connection."""
    lengths, fds, _, _ = socket.recv_fds(connection, _LENGTHS.size, _MAX_DESCRIPTORS)
    if not lengths:
        return None
    lengths += _receive_exactly(connection, _LENGTHS.size - len(lengths))
    body, headers = (_receive_exactly(connection, length) for length in _LENGTHS.unpack(lengths))
    return _decode(json.loads(body), headers, fds)


def _receive_exactly(connection: socket.socket, length: int) -> bytes:
    data = bytearray(length)
    view = memoryview(data)
    while view:
        received = connection.recv_into(view)
        if not received:
            raise EOFError("the rank closed the connection in the middle of a request")
        view = view[received:]
    return bytes(data)


def _encode(request: SaveRequest) -> dict[str, Any]:
    metadata = request.metadata
    sampling = request.metadata.sampling
    fingerprint = request.metadata.fingerprint
    return {
        "job_dir": str(request.job_dir),
        "holder": [request.holder.job_uid, request.holder.incarnation],
        "claimant": request.claimant,
        "lazy_claim": request.lazy_claim,
        "keep": request.keep,
        "rejected": request.rejected,
        "best": request.best,
        "began": request.began,
        "metadata": [metadata.job, metadata.step, metadata.world_size, metadata.epoch, metadata.position],
        "sampling": [sampling.seed, sampling.randomness, sampling.samples, sampling.batch_size],
        "parameters": [(p.name, p.dtype, p.shape) for p in fingerprint.parameters],
        "optimizer": fingerprint.optimizer,
        "schedule": fingerprint.schedule,
        "sharded": (request.sharded.name, request.sharded.shard) if request.sharded else None,
        "files": [
            (name, len(f.header), [len(m.map) if m else 0 for m in (f.body, f.borrowed)], f.version, f.regions)
            for name, f in request.snapshot.files.items()
        ],
    }


def _decode(fields: Mapping[str, Any], headers: bytes, fds: list[int]) -> SaveRequest:
    files: dict[str, SnapshotFile] = {}
    offset = 0
    descriptors = iter(fds)
    for name, header, sizes, version, regions in fields["files"]:
        body, borrowed = (SharedMemory.attach(next(descriptors), size) if size else None for size in sizes)
        files[name] = SnapshotFile(headers[offset : offset + header], body, version, borrowed, regions)
        offset += header
    job, step, world_size, epoch, position = fields["metadata"]
    seed, randomness, samples, batch_size = fields["sampling"]
    return SaveRequest(
        job_dir=Path(fields["job_dir"]),
        holder=FenceHolder(*fields["holder"]),
        claimant=fields["claimant"],
        lazy_claim=fields["lazy_claim"],
        keep=fields["keep"],
        rejected=tuple(fields["rejected"]),
        best=tuple(fields["best"]),
        began=fields["began"],
        metadata=CheckpointMetadata(
            job=job,
            step=step,
            world_size=world_size,
            epoch=epoch,
            position=position,
            sampling=Sampling(seed=seed, randomness=randomness, samples=samples, batch_size=batch_size),
            fingerprint=Fingerprint(
                parameters=tuple(
                    ParameterShape(name, dtype, tuple(shape)) for name, dtype, shape in fields["parameters"]
                ),
                optimizer=fields["optimizer"],
                schedule=fields["schedule"],
            ),
        ),
        snapshot=Snapshot(files),
        sharded=ShardedTarget(*fields["sharded"]) if fields["sharded"] else None,
    )

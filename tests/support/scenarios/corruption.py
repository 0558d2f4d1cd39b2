"""Corrupt checkpoints at random and check that restore never accepts a corrupt one.

The trials are divided among checkpoints written by one rank and with two shards, with and without frozen and tied
parameters. Each trial corrupts the newer of two checkpoints and restores as a job would. It passes if the older
checkpoint is chosen, or the newer one with exactly its original state. Another state or an exception is a failure.

The two checkpoints share their frozen file, so damage to it hits both. A model with the same frozen parameters must
repair it and restore. Any other model may then find no checkpoint, but must never continue with its own parameters.
That is counted as "none usable". The repair of a sharded model's files needs a process group, and is not tried here.
"""

from __future__ import annotations

import hashlib
import json
import random
import struct
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from disttrain_contract.checkpoint_files import is_shared_file
from disttrain_runtime.checkpoint.commit import commit_draft
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import (
    ExpectedCheckpoint,
    FileEntry,
    Fingerprint,
    FrozenFileError,
    Manifest,
    ParameterShape,
    Sampling,
    decode,
    encode,
)
from disttrain_runtime.checkpoint.search import find_latest
from disttrain_runtime.checkpoint.sharing import FileWriter, repair_shared_files
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.serialization.structure import TensorSlice
from disttrain_runtime.task.checkpoint.files import TaskFiles
from disttrain_runtime.task.checkpoint.lazy import read_tensors
from disttrain_runtime.task.checkpoint.restore import read_checkpoint, verify

Files = dict[str, bytes]
MANIFEST = "manifest.json"
OLD = 10
NEW = 20
SAMPLING = Sampling(seed=0, randomness="r", samples=100, batch_size=10)
FROZEN_NAMES = ("base", "tied")


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of checkpoint, and the value of the restoring model's frozen parameters. The saved ones are 1."""

    is_sharded: bool = False
    has_frozen: bool = False
    own_frozen_value: float | None = None

    @property
    def fingerprint(self) -> Fingerprint:
        """The model's tensors."""
        names = ("w", *FROZEN_NAMES) if self.has_frozen else ("w",)
        return Fingerprint(parameters=tuple(ParameterShape(n, "float32", (64,)) for n in names), optimizer="AdamW")

    @property
    def corruptions(self) -> dict[str, Corruption]:
        """The damage that applies to this kind."""
        return CORRUPTIONS | ({"hostile slice": hostile_slice} if self.is_sharded else {})


class CorruptibleVolume:
    """A volume with two checkpoints. The files of the newer one can be replaced."""

    def __init__(self, job_dir: Path, kind: Kind) -> None:
        self.volume = Volume(job_dir)
        self._fence = Fence(job_dir, FenceHolder("uid", 1))
        self.kind = kind
        self.volume.create()
        self._fence.claim()
        for step in (OLD, NEW):
            self._write(step)
        self.older, self.newer = (self._read(step) for step in (OLD, NEW))
        self.on_disk = dict(self.newer)

    def _write(self, step: int) -> None:
        kind = self.kind
        names = dict.fromkeys(FROZEN_NAMES, torch.empty(0))  # A capture needs only the names.
        files = {} if kind.is_sharded else TaskFiles().capture(make_state(step, kind), {"model": names})
        if kind.is_sharded:
            for shard in (0, 1):
                key = f"part_{shard}"
                frozen = {key: {f"model.{name}": value for name, value in names.items()}}
                files |= TaskFiles().capture({key: make_state(step, kind, shard)}, frozen, shard=shard)
        draft = self.volume.create_draft(step)
        manifest = Manifest(
            job="job", job_uid="uid", incarnation=1, step=step, world_size=1, epoch=0, position=0, sampling=SAMPLING,
            fingerprint=kind.fingerprint, files=tuple(FileWriter().write(draft, *file) for file in files.items()),
        )  # fmt: skip
        commit_draft(self.volume, self._fence, draft, manifest)

    def replace_files(self, files: Files) -> None:
        """Replace the files of the newer checkpoint, writing only those that differ. Shared files change in both."""
        folder = self.volume.path(NEW)
        older = self.volume.path(OLD)
        for name in filter(is_shared_file, self.older):  # A repair may have replaced them.
            (folder / name).unlink(missing_ok=True)
            (older / name).write_bytes(files.get(name, self.older[name]))
            if name in files:
                (folder / name).hardlink_to(older / name)
        for name in self.on_disk.keys() - files.keys():
            (folder / name).unlink(missing_ok=True)
        for name, data in files.items():
            if not is_shared_file(name) and self.on_disk.get(name) != data:
                (folder / name).write_bytes(data)
        self.on_disk = dict(files)

    @property
    def is_older_damaged(self) -> bool:
        """Whether a file that both checkpoints share is damaged."""
        return any(is_shared_file(name) and data != self.older[name] for name, data in self.on_disk.items())

    def _read(self, step: int) -> Files:
        return {path.name: path.read_bytes() for path in sorted(self.volume.path(step).iterdir())}


def make_state(step: int, kind: Kind, shard: int | None = None) -> dict[str, Any]:
    """Return a model and optimizer state whose values identify the step, or one of its two shards."""

    def fill(value: float) -> Any:
        if shard is None:
            return torch.full((64,), value)
        return TensorSlice(torch.full((32,), value), (32 * shard,), (64,))

    frozen = dict.fromkeys(FROZEN_NAMES, fill(1.0)) if kind.has_frozen else {}
    moments = {"exp_avg": fill(step / 7), "step": torch.tensor(float(step))}
    return {"model": {"w": fill(float(step)), **frozen}, "optimizer": {"state": {0: moments}, "lr": 0.1}}


Corruption = Callable[[random.Random, Files, Files], None]
"""Modifies the files of the newer checkpoint in place. The last argument holds the files of the older one."""


def _span(rng: random.Random, data: bytes, longest: int = 4096) -> tuple[int, int]:
    start = rng.randrange(len(data))
    return start, min(len(data), start + 1 + int(rng.random() ** 3 * longest))


def _in_random_file(change: Callable[[random.Random, bytearray], None]) -> Corruption:
    def corrupt(rng: random.Random, files: Files, _: Files) -> None:
        name = rng.choice(sorted(files))
        data = bytearray(files[name])
        change(rng, data)
        files[name] = bytes(data)

    return corrupt


def flip_bits(rng: random.Random, data: bytearray) -> None:
    """Flip one to eight bits."""
    for _ in range(rng.randrange(1, 9)):
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)


def truncate(rng: random.Random, data: bytearray) -> None:
    """Drop the end of the file, as a torn write does."""
    del data[rng.randrange(len(data)) :]


def zero(rng: random.Random, data: bytearray) -> None:
    """Zero a range, up to the whole file, as a power loss can."""
    start, end = _span(rng, bytes(data))
    data[start:end] = bytes(end - start)


def scramble(rng: random.Random, data: bytearray) -> None:
    """Overwrite a range with random bytes."""
    start, end = _span(rng, bytes(data), 512)
    data[start:end] = rng.randbytes(end - start)


def delete_range(rng: random.Random, data: bytearray) -> None:
    """Delete a range."""
    start, end = _span(rng, bytes(data), 64)
    del data[start:end]


def repeat(rng: random.Random, data: bytearray) -> None:
    """Duplicate a range."""
    start, end = _span(rng, bytes(data), 64)
    data[start:start] = data[start:end]


def grow(rng: random.Random, data: bytearray) -> None:
    """Append random bytes."""
    data += rng.randbytes(rng.randrange(1, 65))


def delete_files(rng: random.Random, files: Files, _: Files) -> None:
    """Delete some or all files."""
    for name in rng.sample(sorted(files), rng.randrange(1, len(files) + 1)):
        del files[name]


def add_files(rng: random.Random, files: Files, _: Files) -> None:
    """Add unrelated files, which restore must ignore."""
    for _ in range(rng.randrange(1, 4)):
        files[f"{rng.randbytes(4).hex()}.safetensors"] = rng.randbytes(rng.randrange(64))


def swap_files(rng: random.Random, files: Files, _: Files) -> None:
    """Swap the names of two files."""
    one, other = rng.sample(sorted(files), 2)
    files[one], files[other] = files[other], files[one]


def mix_steps(rng: random.Random, files: Files, older: Files) -> None:
    """Replace some or all files with those of the older checkpoint, as a stale replica or backup would."""
    for name in rng.sample(sorted(older), rng.randrange(1, len(older) + 1)):
        files[name] = older[name]


def hostile_header(rng: random.Random, files: Files, _: Files) -> None:
    """Falsify a safetensors header and update the manifest's digests to match."""
    size = rng.choice([0, 7, 8, 63, 65, 256, 257, 2**20, 2**31, 2**32 + 256, 2**53, 2**63 - 1, 2**64 - 1])
    name = rng.choice([name for name in sorted(files) if name.endswith(".safetensors")])
    (end,) = struct.unpack_from("<Q", files[name])
    tensors = json.loads(files[name][8 : 8 + end])
    data = files[name][8 + end :]
    entry = tensors[rng.choice(sorted(tensors))]
    entry[rng.choice(["dtype", "shape", "data_offsets"])] = rng.choice(
        [
            [size, size],
            [size],
            [-1, 256],
            [256, 0],
            [0, size + 1],
            "F32'",
            "../../etc/passwd",
            None,
            {},
            [[]],
            1e308,
            True,
        ]
    )
    header = json.dumps(tensors).encode()
    length = rng.choice([len(header), len(header) + rng.randrange(1, 2**16), 2**62, 2**64 - 1, size])
    _replace_with_valid_digest(files, name, struct.pack("<Q", length) + header + data)


def hostile_file(rng: random.Random, files: Files, _: Files) -> None:
    """Replace a file with content of another type and update the manifest's digests to match."""
    pickled = b"\x80\x04\x8c\x05posix\x94\x8c\x06system\x94\x93\x94\x8c\x04true\x94\x85\x94R\x94."
    deep = b'{"model":' + b'{"list":[' * rng.randrange(100, 3000)
    invalid = [pickled, b"", b"[]", b"null", b'{"model": []}', b'{"model": {"tensor": "no such"}}', b"[" * 50_000, deep]
    name = rng.choice([name for name in sorted(files) if name != MANIFEST])
    _replace_with_valid_digest(files, name, rng.choice([*invalid, rng.randbytes(rng.randrange(1, 300))]))


def hostile_slice(rng: random.Random, files: Files, _: Files) -> None:
    """Falsify a shard's offset or global shape and update the manifest's digests to match."""
    name = rng.choice([name for name in sorted(files) if name.startswith("structure_")])
    ((key, shard),) = json.loads(files[name]).items()
    slices = [candidate for candidate in _nodes(shard) if isinstance(candidate, dict) and "slice" in candidate]
    coordinates = rng.choice(rng.choice(slices)["slice"][1:])
    coordinates[0] = rng.choice([n for n in (*range(70), 2**31, 2**53, 2**64, -1, 1.5, None) if n != coordinates[0]])
    _replace_with_valid_digest(files, name, json.dumps({key: shard}).encode())


def _nodes(tree: object) -> Iterator[Any]:
    yield tree
    children = tree.values() if isinstance(tree, dict) else tree if isinstance(tree, list) else ()
    for node in children:
        yield from _nodes(node)


def hostile_manifest(rng: random.Random, files: Files, _: Files) -> None:
    """Put invalid values into the manifest and give it a valid digest."""
    body = json.loads(files[MANIFEST])
    del body["digest"]
    name = rng.choice(
        ["../escape.json", "/etc/passwd", "a/b.json", ".hidden.json", "m\0.json", "x" * 5000, "a.pkl", ""]
    )
    number = rng.choice([-1, 1.5, "1", None, True, 2**80, [1]])
    change = rng.choice(
        [
            lambda: body["files"][0].update(name=name),
            lambda: body["files"][0].update(bytes=number),
            lambda: body["files"][0].update(sha256=rng.choice(["", "0" * 63, "A" * 64, None, 5])),
            lambda: body["files"].append(dict(body["files"][0])),
            lambda: body.update(files=rng.choice([[], None, {}, "files", [[]], [{}]])),
            lambda: body.update(step=rng.choice([number, OLD, NEW + 1])),
            lambda: body.update(job=rng.choice(["another", None, 5, "JOB"])),
            lambda: body.update(format=rng.choice([0, 3, None, "1"])),
            lambda: body.update(incarnation=rng.choice([-1, None, "1", 1.5])),
            lambda: body["fingerprint"].update(parameters=rng.choice([[], None, [{}], "w"])),
            lambda: body["fingerprint"]["parameters"][0].update(shape=rng.choice([[65], None, "64", [64, 1]])),
            lambda: body["fingerprint"]["parameters"][0].update(name=rng.choice([5, None, [1], {}, "v"])),
            lambda: body["fingerprint"]["parameters"].append(
                {"name": rng.choice([5, None, [1]]), "dtype": "", "shape": []}
            ),
            lambda: body["fingerprint"].update(optimizer=rng.choice([5, None, [1], {}])),
            lambda: body["sampling"].update(samples=rng.choice([number, 101])),
            lambda: body["sampling"].update(seed=rng.choice([1, None, "0"])),
            lambda: body.pop(rng.choice(sorted(body))),
            lambda: body.update({rng.randbytes(3).hex(): 1}),
        ]
    )
    change()
    text = json.dumps(body, sort_keys=True, separators=(",", ":"))
    files[MANIFEST] = json.dumps(body | {"digest": "sha256:" + hashlib.sha256(text.encode()).hexdigest()}).encode()


CORRUPTIONS: dict[str, Corruption] = {
    "flipped bits": _in_random_file(flip_bits),
    "truncated": _in_random_file(truncate),
    "zeroed": _in_random_file(zero),
    "scrambled": _in_random_file(scramble),
    "cut out": _in_random_file(delete_range),
    "repeated": _in_random_file(repeat),
    "grown": _in_random_file(grow),
    "files missing": delete_files,
    "files added": add_files,
    "files swapped": swap_files,
    "steps mixed": mix_steps,
    "hostile header": hostile_header,
    "hostile file": hostile_file,
    "hostile manifest": hostile_manifest,
}
KINDS = {
    "one piece": Kind(),
    "parts": Kind(is_sharded=True),
    "same frozen": Kind(has_frozen=True, own_frozen_value=1.0),
    "other frozen": Kind(has_frozen=True, own_frozen_value=2.0),
    "frozen parts": Kind(is_sharded=True, has_frozen=True),
}


def _replace_with_valid_digest(files: Files, name: str, data: bytes) -> None:
    manifest, _ = decode(files[MANIFEST])
    entry = FileEntry(name, len(data), hashlib.sha256(data).hexdigest())
    others = tuple(e for e in manifest.files if e.name != name)
    files[MANIFEST] = encode(replace(manifest, files=(*others, entry)))[0]
    files[name] = data


def classify_restore(job: CorruptibleVolume) -> str:
    """Find and load a checkpoint, and return "rejected", "none usable", "unchanged" or a description of the failure."""
    kind = job.kind
    value = job.kind.own_frozen_value
    own = {} if value is None else {"model": dict.fromkeys(FROZEN_NAMES, torch.full((64,), value))}
    expected = ExpectedCheckpoint(job="job", sampling=SAMPLING, fingerprint=kind.fingerprint)
    try:
        result = find_latest(job.volume, expected, verify)
        if own and result.list_reasons(FrozenFileError):
            repair_shared_files(job.volume, TaskFiles().capture(own, own))
            result = find_latest(job.volume, expected, verify)
        if (found := result.verified) is None:
            return "none usable" if job.is_older_damaged and value != 1.0 else "no checkpoint was found"
        path = job.volume.path(found.manifest.step)
        state = read_tensors(read_checkpoint(path, found, SoloGroup(0, 1, torch.device("cpu")), own))
    except Exception as error:
        return f"raised {type(error).__name__}: {error}"[:200]
    step = OLD if found.manifest.step == OLD else NEW
    manifest, _ = decode((job.older if step == OLD else job.newer)[MANIFEST])
    is_same_manifest = replace(found.manifest, files=()) == replace(manifest, files=())
    if not is_same_manifest or _describe(state) != _describe(make_state(step, kind)):
        return "ACCEPTED"
    return "rejected" if step == OLD else "unchanged"


def _describe(state: Any) -> Any:
    """Return nested state in a form that can be compared exactly."""
    if isinstance(state, dict):
        return {key: _describe(value) for key, value in state.items()}
    return (state.dtype, state.tolist()) if isinstance(state, torch.Tensor) else state


def run(job_dir: Path, count: int, seed: int, kind: str = "one piece") -> dict[str, Counter[str]]:
    """Run `count` trials on one of the `KINDS` of checkpoint and count the outcomes by corruption."""
    rng = random.Random(seed)
    job = CorruptibleVolume(job_dir, KINDS[kind])
    corruptions = KINDS[kind].corruptions
    outcomes: dict[str, Counter[str]] = {name: Counter() for name in corruptions}
    for _ in range(count):
        name = rng.choice(list(corruptions))
        files = dict(job.newer)
        corruptions[name](rng, files, job.older)
        job.replace_files(files)
        outcomes[name][classify_restore(job)] += 1
    job.replace_files(job.newer)
    assert classify_restore(job) == "unchanged", "the intact newer checkpoint must be accepted"
    return outcomes

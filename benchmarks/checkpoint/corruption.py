"""Corrupt checkpoints at random and check that restore never accepts a corrupt one.

    make bench-corruption                                             # 100,000 trials, a few minutes
    python -m benchmarks.checkpoint.corruption --count 2000 --seed 7  # the size that the tests use

Half of the trials use checkpoints written by one rank, and half use checkpoints with two shards. Each trial corrupts
the newer of two checkpoints and runs `find_latest`. It passes if the older checkpoint is chosen, or the newer one with
exactly its original contents (extra files are ignored). Other contents or an exception are a failure.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import random
import struct
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from disttrain_runtime.checkpoint.buffers import SnapshotBuffers
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import (
    CheckpointMetadata,
    ExpectedCheckpoint,
    FileEntry,
    Fingerprint,
    ParameterShape,
    Sampling,
    decode,
    encode,
)
from disttrain_runtime.checkpoint.restore import find_latest
from disttrain_runtime.checkpoint.sharded import make_draft_name
from disttrain_runtime.checkpoint.slices import TensorSlice
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import commit_sharded, write_checkpoint, write_shard

Files = dict[str, bytes]
RESULTS = Path(__file__).parents[1] / "results"
MANIFEST = "manifest.json"
OLD, NEW = 10, 20
SAMPLING = Sampling(seed=0, randomness="r", samples=100, batch_size=10)
FINGERPRINT = Fingerprint(parameters=(ParameterShape("w", "float32", (64,)),), optimizer="AdamW")
EXPECTED = ExpectedCheckpoint(job="job", sampling=SAMPLING, fingerprint=FINGERPRINT)


class CorruptibleVolume:
    """A volume with two checkpoints. The files of the newer one can be replaced."""

    def __init__(self, job_dir: Path, *, sharded: bool = False) -> None:
        self.volume, self._fence = Volume(job_dir), Fence(job_dir, FenceHolder("uid", 1))
        self.volume.create()
        self._fence.claim()
        for step in (OLD, NEW):
            (self._write_sharded if sharded else self._write)(step)
        self.older, self.newer = (self._read(step) for step in (OLD, NEW))
        self.on_disk = dict(self.newer)

    def _write(self, step: int) -> None:
        write_checkpoint(
            self.volume, self._fence, SnapshotBuffers().capture(make_state(step)).finish(), make_metadata(step)
        )

    def _write_sharded(self, step: int) -> None:
        draft = self.volume.open_sharded_draft(make_draft_name(step, step, num_shards=2))
        for shard in (0, 1):
            snapshot = SnapshotBuffers().capture({f"part_{shard}": make_shard(step, shard)}).finish()
            write_shard(draft, shard, snapshot, make_metadata(step), self._fence)
        commit_sharded(self.volume, self._fence, draft)

    def replace_files(self, files: Files) -> None:
        """Replace the files of the newer checkpoint, writing only those that differ."""
        folder = self.volume.path(NEW)
        for name in self.on_disk.keys() - files.keys():
            (folder / name).unlink()
        for name, data in files.items():
            if self.on_disk.get(name) != data:
                (folder / name).write_bytes(data)
        self.on_disk = dict(files)

    def _read(self, step: int) -> Files:
        return {path.name: path.read_bytes() for path in sorted(self.volume.path(step).iterdir())}


def make_state(step: int) -> dict[str, object]:
    """Return a model and optimizer state whose values identify the step."""
    moments = {"exp_avg": torch.full((64,), step / 7), "step": torch.tensor(float(step))}
    return {"model": {"w": torch.full((64,), float(step))}, "optimizer": {"state": {0: moments}, "lr": 0.1}}


def make_shard(step: int, shard: int) -> dict[str, object]:
    """Return one of two shards of the state that `make_state` returns."""

    def make_slice(value: float) -> TensorSlice:
        return TensorSlice(torch.full((32,), value), (32 * shard,), (64,))

    moments = {"exp_avg": make_slice(step / 7), "step": torch.tensor(float(step))}
    return {"model": {"w": make_slice(float(step))}, "optimizer": {"state": {0: moments}, "lr": 0.1}}


def make_metadata(step: int) -> CheckpointMetadata:
    """Return the manifest metadata for a step."""
    return CheckpointMetadata(
        job="job", step=step, world_size=1, epoch=0, position=0, sampling=SAMPLING, fingerprint=FINGERPRINT
    )  # fmt: skip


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
    tensors, data = json.loads(files[name][8 : 8 + end]), files[name][8 + end :]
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
            lambda: body.update(format=rng.choice([0, 2, None, "1"])),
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
SHARDED_CORRUPTIONS = CORRUPTIONS | {"hostile slice": hostile_slice}
KINDS = {"one piece": CORRUPTIONS, "parts": SHARDED_CORRUPTIONS}


def _replace_with_valid_digest(files: Files, name: str, data: bytes) -> None:
    manifest, _ = decode(files[MANIFEST])
    entry = FileEntry(name, len(data), hashlib.sha256(data).hexdigest())
    others = tuple(e for e in manifest.files if e.name != name)
    files[name], files[MANIFEST] = data, encode(replace(manifest, files=(*others, entry)))[0]


def classify_restore(job: CorruptibleVolume) -> str:
    """Run `find_latest` and return "rejected", "unchanged" or a description of the failure."""
    try:
        candidate = find_latest(job.volume, EXPECTED).verified
    except Exception as error:
        return f"raised {type(error).__name__}: {error}"[:200]
    if candidate is None:
        return "no checkpoint was found, although the older one is valid"
    original = job.older if candidate.manifest.step == OLD else job.newer
    manifest, digest = decode(original[MANIFEST])
    contents = {name: data for name, data in original.items() if name != MANIFEST}
    if (candidate.manifest, candidate.digest, dict(candidate.files)) != (manifest, digest, contents):
        return "ACCEPTED"
    return "rejected" if candidate.manifest.step == OLD else "unchanged"


def run(job_dir: Path, count: int, seed: int, kind: str = "one piece") -> dict[str, Counter[str]]:
    """Run `count` trials on one of the `KINDS` of checkpoint and count the outcomes by corruption."""
    rng, job, corruptions = random.Random(seed), CorruptibleVolume(job_dir, sharded=kind == "parts"), KINDS[kind]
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


def main() -> None:
    """Run the benchmark and write the results. Exit with 1 if any trial failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(2**32))
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    start = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        candidate = {kind: run(Path(folder) / kind, options.count // len(KINDS), options.seed, kind) for kind in KINDS}
    elapsed, invalid = time.monotonic() - start, 0
    print(f"{'checkpoint':<12}{'damage':<18}{'tried':>8}{'rejected':>10}{'unchanged':>11}{'accepted':>10}")
    for kind, outcomes in candidate.items():
        for name, counts in outcomes.items():
            accepted = counts.total() - counts["rejected"] - counts["unchanged"]
            invalid += accepted
            columns = f"{counts.total():>8}{counts['rejected']:>10}{counts['unchanged']:>11}{accepted:>10}"
            print(f"{kind:<12}{name:<18}{columns}")
    print(f"{options.count} trials in {elapsed:.0f} s: {invalid} accepted or mishandled")
    RESULTS.mkdir(exist_ok=True)
    result = {
        "count": options.count,
        "seed": options.seed,
        "seconds": round(elapsed, 1),
        "wrong": invalid,
        "outcomes": candidate,
    }
    (RESULTS / "corruption.json").write_text(json.dumps(result, indent=1) + "\n")
    sys.exit(1 if invalid else 0)


if __name__ == "__main__":
    main()

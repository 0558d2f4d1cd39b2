"""The record of a call has no plain hash and none of a credential, and later jobs still recognize their training."""

from __future__ import annotations

import json
import shutil
from contextlib import nullcontext
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from disttrain_contract.env import RunConfig
from disttrain_runtime.checkpoint.framework import CallIdentity, FrameworkCheckpoints, flatten_settings
from disttrain_runtime.checkpoint.framework.calls import decode_call
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.errors import RunChangedError
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.system import hashing
from disttrain_runtime.system.hashing import hash_description, list_hashes, open_hashes, seal_hashes

pytestmark = pytest.mark.torch

SETTINGS = {"activation": "relu", "password": "summer2024", "store": "postgres://me:winter2025@db/runs"}


def begin(folder: Path, uid: str, settings: dict[str, str]) -> FrameworkCheckpoints:
    config = WorkerConfig(
        rank_info=RankInfo(rank=0, world_size=1),
        identity=JobIdentity(job="job", job_uid=uid, incarnation=1),
        run=RunConfig(command=("train.py",)),
        job_dir=folder,
    )
    checkpoints = FrameworkCheckpoints(config, Reporter(None, lambda: 0.0))
    checkpoints.begin_call(CallIdentity(framework="Toy", model="m", settings=settings, output_dir="out"))
    checkpoints.join(config)
    return checkpoints


def train(folder: Path, uid: str, settings: dict[str, str]) -> None:
    checkpoints = begin(folder, uid, settings)
    checkpoints.restore()
    (draft := checkpoints.committer.create_draft(10)).joinpath("weights").write_text("1")
    checkpoints.committer.commit(draft, 10)
    assert checkpoints.committer.wait()


def test_hashes_differ_between_jobs_and_open_only_for_their_values() -> None:
    record = {"a": [hash_description("a")], "b": hash_description("b"), "numbers": {"seed": "1234567890123456"}}
    first, second = seal_hashes(record, "first"), seal_hashes(record, "second")
    assert first["a"] != second["a"] and first["numbers"] == record["numbers"]
    assert seal_hashes(first, "second") == first
    assert open_hashes(first, list_hashes(record["a"])) == record | {"b": first["b"]}
    assert first["b"] != record["b"]


def test_digest_of_code_opens_also_outside_its_table() -> None:
    """A block of `protect` has the same digest for its source and for its only loop."""
    record = {"source": hash_description("code"), "loops": {"train": hash_description("code")}}
    assert open_hashes(seal_hashes(record, "job"), list_hashes(record)) == record


def test_each_guess_of_a_string_needs_the_slow_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    record = {"word": hash_description("summer2024"), "modules": {"a": hash_description("code")}}
    sealed = seal_hashes(record, "job")
    quick = {"word": seal_hashes({"modules": record}, "job")["modules"]["word"]}
    assert seal_hashes(quick, "job")["word"] == sealed["word"] != quick["word"]
    assert open_hashes(sealed | quick, list_hashes(record)) == open_hashes(sealed, list_hashes(record)) == record
    monkeypatch.setattr(hashing, "_slow_down", str)
    assert open_hashes(sealed, list_hashes(record)) == record | {"word": sealed["word"]}


@pytest.mark.parametrize(
    ("changes", "step"),
    [
        ({}, 10),
        ({"password": "autumn2026", "store": "postgres://me:spring2027@db/runs"}, 10),
        ({"activation": "gelu"}, None),
        ({"store": "postgres://me:winter2025@db/other"}, None),
    ],
)
def test_later_job_needs_only_the_folder(tmp_path: Path, changes: dict[str, str], step: int | None) -> None:
    train(tmp_path / "first", "a", flatten_settings(SETTINGS))
    records = list(tmp_path.rglob("call.json"))
    assert len(records) == 2 and not any(list_hashes(json.loads(path.read_text())) for path in records)
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    with pytest.raises(RunChangedError) if step is None else nullcontext():
        assert begin(tmp_path / "copy", "b", flatten_settings(SETTINGS | changes)).restore().step == step


def test_earlier_records_are_recognized_and_migrated(tmp_path: Path) -> None:
    plain = {name: hash_description(value) for name, value in SETTINGS.items()}
    train(tmp_path, "a", plain)
    own = tmp_path / "checkpoints/call-0001/call.json"
    record = decode_call(own.read_bytes(), begin(tmp_path, "a", plain)._hashes)
    assert record is not None and record.identity.settings == plain
    own.write_text(json.dumps(asdict(record)))
    other = replace(record.identity, model="other", settings={"db_password": hash_description("hunter22")})
    (later := tmp_path / "checkpoints/call-0002/call.json").parent.mkdir()
    later.write_text(json.dumps(asdict(replace(record, identity=other, position=2))))

    found = begin(tmp_path, "b", flatten_settings(SETTINGS)).restore()

    assert found.step == 10
    guesses = frozenset(map(hash_description, ["summer2024", SETTINGS["store"], "hunter22"]))
    for path in (own, later):
        stored = json.loads(path.read_text())
        assert not list_hashes(stored) and not list_hashes(open_hashes(stored, guesses)) & guesses

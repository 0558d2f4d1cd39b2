"""Whether a resumed Trainer keeps the script's checkpoint of the restored step."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from disttrain_runtime.integrations.transformers.saved_files import SavedFiles, are_files_intact, record_files
from disttrain_runtime.serialization.records import decode_record, encode_record

pytestmark = pytest.mark.torch

SHARD = "optimizer_0/__1_0.distcp"
NAMES = ("model.safetensors", SHARD, "rng_state_0.pth")


@pytest.fixture
def saved(tmp_path: Path) -> SavedFiles:
    directory = tmp_path / "checkpoint-4"
    for name in NAMES:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("data")
    return decode_record(SavedFiles, encode_record(record_files(directory, directory.rglob("*"), 1.0)))


def decide(records, directory, verified=None, *, needs_commit=False) -> bool:
    """Return the decision of ranks with these records, and check that it is the same on all."""
    rows = []

    def reduce(row):
        rows.append(row)
        return [max(column) for column in zip(*rows, strict=True)]

    def run_ranks():
        return {
            are_files_intact(
                SimpleNamespace(is_rank_zero=not rank, all_reduce_max=reduce),
                record,
                directory,
                None if rank else verified,
                needs_commit=needs_commit,
            )
            for rank, record in enumerate(records)
        }

    run_ranks()  # This collects the inputs of all ranks.
    (decision,) = run_ranks()
    return decision


def rewrite(path: Path) -> None:
    modified = path.stat().st_mtime_ns
    path.write_text("DATA")
    os.utime(path, ns=(modified, modified + 10**9))


def truncate(path: Path) -> None:
    modified = path.stat().st_mtime_ns
    os.truncate(path, 2)
    os.utime(path, ns=(modified, modified))


def test_unchanged_files_are_kept(saved):
    (saved.directory / "from-on-save.json").write_text("{}")
    assert set(saved.versions) == set(NAMES)
    assert decide([saved, replace(saved, versions={})], saved.directory)


@pytest.mark.parametrize("change", [Path.unlink, truncate, rewrite])
@pytest.mark.parametrize("rank", [0, 1])
def test_change_on_one_rank_is_written_again(saved, change, rank):
    records = [record_files(saved.directory, [saved.directory / NAMES[0]], 1.0)] * 2
    records[rank] = saved
    change(saved.directory / SHARD)
    assert not decide(records, saved.directory)


def test_missing_record_is_written_again(saved):
    assert not decide([saved, None], saved.directory)
    assert not decide([replace(saved, versions={}), saved], saved.directory)


def test_other_directory_is_written_again(saved, tmp_path):
    assert not decide([saved], shutil.copytree(saved.directory, tmp_path / "other"))


@pytest.mark.parametrize("cause", ["rebooted", "moved"])
@pytest.mark.parametrize(("commit", "is_kept"), [(None, False), (shutil.copy2, False), (os.link, True)])
def test_unconfirmed_files_need_linked_checkpoint(saved, tmp_path, cause, commit, is_kept):
    verified = tmp_path / "step-00000004"
    if commit is not None:
        shutil.copytree(saved.directory, verified, copy_function=commit, ignore=shutil.ignore_patterns("rng_state*"))
    peer = replace(saved, boot_id="earlier") if cause == "rebooted" else saved
    assert decide([saved, peer], saved.directory, verified, needs_commit=cause == "moved") is is_kept

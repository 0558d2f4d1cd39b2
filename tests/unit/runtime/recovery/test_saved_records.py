"""Tests the conversion of dataclasses, and the versions of saved state."""

from __future__ import annotations

import json
import math
import os
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from unittest.mock import Mock

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.failures import FailureClass
from disttrain_runtime.errors import StateVersionError, classify_failure
from disttrain_runtime.integrations.lightning.resume import read_resume_point, unpack_resume_point
from disttrain_runtime.integrations.transformers.loop_state import SavedLoop, read_saved_loop
from disttrain_runtime.recovery.data.passes import PassTracker
from disttrain_runtime.recovery.data.recorder import DataRecorder
from disttrain_runtime.recovery.restore.load import convert_to_recovery_error
from disttrain_runtime.recovery.saving.save import write_state_file
from disttrain_runtime.recovery.state.rank_state import join_parts
from disttrain_runtime.recovery.tracking.records import StateRecord
from disttrain_runtime.serialization.records import decode_record, encode_record

pytestmark = pytest.mark.torch


class Color(Enum):
    RED = 1


@dataclass(frozen=True)
class Inner:
    path: Path | None
    color: Color = Color.RED


@dataclass(frozen=True)
class Outer:
    seconds: float | None
    large: int
    items: tuple[Inner, ...]
    pairs: list[tuple[Inner, int]]
    by_name: dict[str, Inner]


def test_record_arrives_unchanged():
    inner = Inner(Path(os.fsdecode(b"caf\xe9")))
    record = Outer(math.inf, 2**64, (inner, Inner(None)), [(inner, -1)], {"a": inner})
    assert decode_record(Outer, encode_record(record)) == record


def read_trainer_checkpoint(saved, directory):
    write_state_file(directory, saved)
    read_saved_loop(directory, 0)


def read_lightning_checkpoint(saved, directory):
    torch.save(saved, directory / "disttrain-rank-0.pt")
    read_resume_point(directory, 0, 1)


READERS = {
    "record": lambda saved, _: StateRecord.from_state_dict(saved),
    "pass": lambda saved, _: PassTracker.load(saved),
    "data": lambda saved, _: DataRecorder(Mock()).load(join_parts(json.dumps(saved).encode(), b"")),
    "trainer snapshot": lambda saved, _: SavedLoop.from_position(saved),
    "trainer checkpoint": read_trainer_checkpoint,
    "lightning snapshot": lambda saved, _: unpack_resume_point(saved, 1),
    "lightning checkpoint": read_lightning_checkpoint,
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(("saved", "words"), [({"version": 99}, "in version 99"), ({"a": 0}, "without a version")])
def test_other_version_fails_the_job(reader, saved, words, tmp_path):
    with (
        pytest.raises(StateVersionError, match=f"saved {words}, but .* have been kept") as caught,
        convert_to_recovery_error("the state cannot be read"),
    ):
        READERS[reader](saved, tmp_path)
    assert classify_failure(caught.value).failure_class is FailureClass.ENTRYPOINT

"""Stored records have a format, and a reader takes none of a later release for its own."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from disttrain_contract.formats import RECORD_FORMAT, LaterFormatError, encode_versioned, parse_versioned
from disttrain_contract.paths import FENCE
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.run_record import RunRecord, decode_record, encode_record


def to_later_format(data: bytes) -> bytes:
    fields = json.loads(data)
    return json.dumps(fields | {"format": RECORD_FORMAT + 1}).encode()


def test_only_this_and_earlier_formats_are_read() -> None:
    assert parse_versioned(encode_versioned({"step": 1})) == parse_versioned('{"step": 1}') == {"step": 1}
    with pytest.raises(LaterFormatError, match="a later release"):
        parse_versioned(to_later_format(encode_versioned({})))
    assert decode_record(to_later_format(encode_record(RunRecord(job_uid="a", entrypoint="b")))) is None


def test_only_changed_records_have_a_later_format(tmp_path: Path) -> None:
    """A cut-off rank of 0.7.0 takes a fence that it cannot read for an unclaimed one, and would commit its state."""
    Fence(tmp_path, FenceHolder("a", 2)).claim()
    assert json.loads((tmp_path / FENCE).read_bytes())["format"] == 1
    assert json.loads(encode_record(RunRecord(job_uid="a", entrypoint="b")))["format"] == 2


@pytest.mark.torch
def test_call_of_a_later_release_is_not_started_over() -> None:
    from disttrain_runtime.checkpoint.framework.calls import CallIdentity, CallRecord, decode_call, encode_call
    from disttrain_runtime.errors import ForeignCheckpointError

    identity = CallIdentity(framework="Trainer", model="", settings={}, output_dir="")
    with pytest.raises(ForeignCheckpointError, match="checkpoints have been kept"):
        decode_call(to_later_format(encode_call(CallRecord(identity=identity, position=1, job_uid="a"))))

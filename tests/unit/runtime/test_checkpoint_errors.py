"""Tests that the rank and the agent find the cause inside an error of torch's distributed checkpoint."""

import traceback
from pathlib import Path

import pytest

from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from disttrain_runtime.errors import classify_failure, is_peer_failure

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore::UserWarning")]


@pytest.mark.parametrize("expected", ["Storage", "Network"])
def test_cause_decides_class(tmp_path: Path, expected: str) -> None:
    import torch
    import torch.distributed.checkpoint as dcp

    class LosesPeer:
        def __reduce__(self):
            raise torch.distributed.DistNetworkError("Connection closed by peer")

    (tmp_path / "__0_0.distcp").symlink_to("/dev/full")
    with pytest.raises(dcp.CheckpointException) as raised:
        dcp.save({"value": torch.ones(100_000) if expected == "Storage" else LosesPeer()}, checkpoint_id=tmp_path)
    stderr = "".join(traceback.format_exception(raised.value))
    assert classify_failure(raised.value).failure_class == expected
    assert classify_exit(RankExit(rank=0, local_rank=0, status=1, stderr=stderr)).failure_class == expected
    assert is_peer_failure(raised.value) == (expected == "Network")

"""A loop's position keeps its types when it is saved, and one of another kind or version is refused."""

import math
from dataclasses import replace

import pytest

from disttrain_runtime.checkpoint.framework.calls import LoopEntry
from disttrain_runtime.errors import ForeignCheckpointError, StateVersionError
from disttrain_runtime.integrations.loops.position import (
    CursorPosition,
    FeedMark,
    FeedPosition,
    IterationStart,
    LoaderPosition,
    LoopPosition,
    OpenLoopPosition,
    OutputPosition,
    QueuePosition,
    SourcePositions,
)
from disttrain_runtime.system.hashing import hash_description
from disttrain_runtime.training_calls.loop_common.files import encode_position

pytestmark = pytest.mark.torch
LOADER = LoaderPosition(lengths=[10], length=None, record=b"\xff", start=0)
FEED = FeedPosition(gets=3, digests={"batch": 2**64 - 1}, calls=5, mark=FeedMark(calls=3, puts=1, loaders=[LOADER]))
CURSOR = CursorPosition(count=13, counters={"bytes": 7}, loaders=[LOADER], feed=FEED)
START = IterationStart(numbers={"best": math.inf, "step": 10}, rng=b"rng", clock="", counters=b"")
POSITION = LoopPosition(
    entry=LoopEntry(
        run="run",
        callers="callers",
        is_named=False,
        is_repeated=False,
        arguments="",
        numbers={"epochs": "3"},
        texts={"code": hash_description("summer2024")},
        hyperparameters={},
        schedule="",
        data=1,
        weights=2,
        has_optimizer_state=False,
    ),
    loops=[
        OpenLoopPosition(name="epochs", line=1, cursor=None, start=START),
        OpenLoopPosition(name="steps/1", line=2, cursor=CURSOR),
    ],
    sources=SourcePositions(iterators={"a": CURSOR}, queues={"b": QueuePosition(feed=FEED, calls_task_done=True)}),
    layouts=[None, [[1, 0]]],
    outputs=OutputPosition(rank=1, links={"new": "old"}),
)


def test_round_trip():
    assert LoopPosition.decode(encode_position(POSITION), POSITION.entry) == POSITION
    assert hash_description("summer2024").encode() not in encode_position(POSITION)


@pytest.mark.parametrize(
    ("saved", "message"),
    [
        (replace(POSITION, version=2), "saved in version 2, but .* only version 1. The checkpoints have been kept"),
        ({"loops": []}, "saved without a version"),
        ({"kind": "protect", "version": 1}, r"saved with disttrain_runtime.protect\(\), .* with resumeLoops .* kept"),
    ],
)
def test_other_format_is_refused(saved, message):
    with pytest.raises((ForeignCheckpointError, StateVersionError), match=message):
        LoopPosition.decode(encode_position(saved), POSITION.entry)

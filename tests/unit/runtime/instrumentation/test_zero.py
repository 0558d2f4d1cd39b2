"""Tests the wrappers of DeepSpeed's engine."""

from __future__ import annotations

import sys

from disttrain_runtime.instrumentation import zero
from disttrain_runtime.rank.script_calls import is_script_call


def test_load_counts_as_call_of_script() -> None:
    """Otherwise the read of the model file is not recorded, and a mixture of two saves goes unnoticed."""
    assert zero._explain_missing_shard(lambda *_: is_script_call(sys._getframe(1)), None, "out", "last")

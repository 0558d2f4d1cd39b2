"""The thread of a snapshot gives way to the optimizer, but not for good."""

import threading
from unittest.mock import Mock

import pytest
import torch

from disttrain_runtime.recovery.snapshots import background

pytestmark = pytest.mark.torch


def test_copy_advances_although_updates_take_whole_steps(monkeypatch):
    """Lightning makes both passes in the closure of the update."""
    monkeypatch.setattr(background, "_MAX_UPDATE_SECONDS", 600)
    is_in_update, is_copied = threading.Event(), threading.Event()

    def write(copy):
        copy.release()
        is_in_update.wait()
        copy.note_chunk()
        is_copied.set()
        return background.CopyOutcome(blocker=None)

    def closure():
        is_in_update.set()
        return is_copied.wait(10)

    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    copy = background.BackgroundCopy(write, [], Mock(), torch.device("cpu"))
    optimizer.step()
    optimizer.step()
    has_advanced = optimizer.step(closure)
    copy.finish()
    assert has_advanced

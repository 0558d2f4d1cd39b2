"""Waits for the work that a script has left on other CUDA streams and other GPUs, before its state is read.

An optimizer may update an average of the weights on its own stream, for example. Only a wait for the whole device
reaches such streams. That wait would never end behind a receive that the script has posted for its next step, so it
runs in a thread and has a time limit.
"""

from __future__ import annotations

import logging

import torch

from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.torch_compat.devices import list_used_gpus

logger = logging.getLogger(__name__)

_WAIT_SECONDS = 1.0
_MAX_TIMEOUTS = 3
"""After this many in a row, the devices are never idle between two steps, and waiting would only cost time."""


class OtherStreams:
    """The streams of all GPUs that this process uses."""

    def __init__(self) -> None:
        self._waiting: BackgroundTransfer | None = None
        self._num_timeouts = 0

    def wait(self) -> None:
        """Wait for a limited time until these GPUs are idle. Raises the error of a failed kernel."""
        is_still_waiting = self._waiting is not None and not self._waiting.is_done
        if is_still_waiting or self._num_timeouts == _MAX_TIMEOUTS:
            return
        self._waiting = BackgroundTransfer([_synchronize])
        self._num_timeouts = 0 if self._waiting.finish(_WAIT_SECONDS) else self._num_timeouts + 1
        if self._num_timeouts == _MAX_TIMEOUTS:
            logger.info("a CUDA stream stays busy between steps, so snapshots now wait only for the current streams")


def _synchronize() -> None:
    for index in list_used_gpus():
        torch.cuda.synchronize(index)


OTHER_STREAMS = OtherStreams()

"""Early posting of receives, so that a stage's next microbatches arrive while it computes.

gloo sends nothing until the receiver has posted a receive, and PyTorch's schedules post one only when the stage is
idle. Each microbatch would then wait for a round trip and a transfer (docs/design/0029). `PrefetchingStage` uses
this module on CPUs only, because NCCL has no tags and matches sends and receives in the order of posting.
"""

from __future__ import annotations

from collections.abc import Callable

import torch.distributed as dist

Messages = list[dist.P2POp]


class RecvPrefetcher:
    """Posts the receives of one virtual stage in one direction ahead of time.

    Args:
        get_recv_ops: Returns the receive operations of a microbatch, with allocated buffers.
        tag: The tag that the sender uses, from `get_tag`.
        ahead: Number of microbatches to post beyond the one that is needed.
        microbatches: Number of microbatches per step.
    """

    def __init__(self, get_recv_ops: Callable[[int], Messages], tag: int, ahead: int, microbatches: int) -> None:
        self._get_recv_ops = get_recv_ops
        self._tag = tag
        self._ahead = ahead
        self._microbatches = microbatches
        self._posted: dict[int, list[dist.Work]] = {}

    def post(self, microbatch: int) -> None:
        """Post the receives of this microbatch and the following ones. Call it in microbatch order."""
        for index in range(microbatch, min(microbatch + self._ahead + 1, self._microbatches)):
            if index not in self._posted:
                self._posted[index] = [
                    m.group.recv([m.tensor], m.group_peer, self._tag) for m in self._get_recv_ops(index)
                ]

    def wait(self, microbatch: int) -> None:
        """Wait for a microbatch. Return at once if it comes from a virtual stage on the same rank."""
        for work in self._posted.pop(microbatch, ()):
            work.wait()


def get_tag(stage_index: int, *, backward: bool) -> int:
    """Return the tag of messages to a virtual stage.

    Two ranks can have several virtual stages each, which post receives in a different order than their peers send. Tag
    0 is left to other traffic.
    """
    return 1 + 2 * stage_index + backward


def set_tag(messages: Messages, tag: int) -> Messages:
    """Set the tag of send operations in place, and return them."""
    for message in messages:
        message.tag = tag
    return messages

"""A stage asks for its next microbatches before it needs them, so that they arrive while it computes (docs/decisions/0029).

gloo sends nothing until the receiver has asked, and torch's schedules ask when the stage has nothing else to do: it idles for a round trip and
a transfer at each microbatch. Only on a CPU: NCCL has no tags, and takes sends and receives of a pair in the order in which they were begun.
"""

from __future__ import annotations

from collections.abc import Callable

import torch.distributed as dist

Messages = list[dist.P2POp]


class RecvPrefetcher:
    """What comes to one run of layers from one side, by microbatch."""

    def __init__(self, receives: Callable[[int], Messages], tag: int, ahead: int, microbatches: int) -> None:
        """`receives`: of a microbatch, with memory for it. `ahead`: so many are asked for beyond the one that is needed."""
        self._receives, self._tag, self._ahead, self._microbatches = receives, tag, ahead, microbatches
        self._asked: dict[int, list[dist.Work]] = {}

    def ask(self, microbatch: int) -> None:
        """For this one and the next ones of the step. Microbatches come in their order."""
        for number in range(microbatch, min(microbatch + self._ahead + 1, self._microbatches)):
            if number not in self._asked:
                self._asked[number] = [
                    m.group.recv([m.tensor], m.group_peer, self._tag) for m in self._receives(number)
                ]

    def wait(self, microbatch: int) -> None:
        """Until it is there. What another run on this rank hands over was never asked for."""
        for work in self._asked.pop(microbatch, ()):
            work.wait()


def get_tag(run: int, *, backward: bool) -> int:
    """Of an inbox. Two ranks may have several runs each, which ask in another order than their neighbours send. 0 is everybody else's."""
    return 1 + 2 * run + backward


def set_tag(messages: Messages, tag: int) -> Messages:
    """Sends, to the inbox of this tag."""
    for message in messages:
        message.tag = tag
    return messages

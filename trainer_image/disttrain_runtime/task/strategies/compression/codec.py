"""The interface of a compression method.

A codec works on one bucket at a time: a flat tensor of shape (n,) and the segments that locate each parameter in it.
It supports two kinds of exchange:

- `encode` and `decode_add` turn one rank's values into a payload and back, for point-to-point messages.
- `all_reduce` averages a bucket over a group. By default it gathers and decodes the payloads of all ranks. Codecs
  whose messages can be summed in transit override it.

Only `Compressor` calls codecs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.futures import Future

from disttrain_runtime.distributed.group import Peers, all_gather_async
from disttrain_runtime.task.strategies.compression.error_feedback import ErrorFeedback
from disttrain_runtime.task.strategies.compression.segments import Segment


class Codec(ABC):
    """A lossy wire format for buckets.

    Attributes:
        single_bucket: DDP should put all gradients into one bucket instead of overlapping with the backward pass.
        per_parameter: The encoding of a parameter must not depend on the other parameters in its bucket.
        is_summable: `all_reduce` sums the messages in transit, instead of sending each payload to every rank.
    """

    single_bucket = True
    per_parameter = False
    is_summable = False

    @abstractmethod
    def payload_size(self, segments: Sequence[Segment], dtype: torch.dtype) -> int:
        """Return the size in bytes of a bucket's payload. It does not depend on the values."""

    @abstractmethod
    def encode(self, flat: Tensor, segments: Sequence[Segment]) -> Tensor:
        """Compress a bucket into a uint8 tensor of shape (payload_size,)."""

    @abstractmethod
    def decode_add(self, flat: Tensor, segments: Sequence[Segment], payload: Tensor, alpha: float) -> None:
        """Add `alpha` times the decoded payload to a bucket, in place."""

    def encode_with_feedback(self, flat: Tensor, segments: Sequence[Segment], feedback: ErrorFeedback | None) -> Tensor:
        """Compress a bucket and stage the compression error in `feedback`, if given."""
        payload = self.encode(flat, segments)
        if feedback is not None:
            error = feedback.get_buffer(flat, segments).copy_(flat)
            self.decode_add(error, segments, payload, -1.0)
            feedback.stage(error, segments)
        return payload

    def all_reduce(
        self,
        flat: Tensor,
        segments: Sequence[Segment],
        group: Peers,
        feedback: ErrorFeedback | None,
        *,
        is_loss_scaled: bool,
    ) -> Future[Tensor]:
        """Start to replace a bucket with the mean of its compressed values over a group. Collective.

        Args:
            flat: The bucket, of shape (n,), with the residual already added.
            segments: The parameters in the bucket.
            group: The ranks to average over; None for the default group.
            feedback: Receives the compression error.
            is_loss_scaled: The values carry a loss scale, so an overflow must stay visible.

        Returns:
            A future for `flat`, which is bitwise identical on all ranks.
        """
        payloads, work = all_gather_async(self.encode_with_feedback(flat, segments, feedback), group)

        def decode(future: Future[list[Tensor]]) -> Tensor:
            future.value()  # Raises if the collective failed.
            flat.zero_()
            for payload in payloads:  # Rank order makes the rounding the same everywhere.
                self.decode_add(flat, segments, payload, 1.0 / len(payloads))
            return flat

        return work.get_future().then(decode)

    def commit(self) -> None:  # noqa: B027 - most codecs have no state
        """Keep the state changes of the current step."""

    def discard(self) -> None:  # noqa: B027
        """Discard the state changes of the current step."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is identical on all ranks of the group."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any], shapes: Mapping[str, torch.Size]) -> None:  # noqa: B027
        """Load the entries of `state` that belong to these parameters."""

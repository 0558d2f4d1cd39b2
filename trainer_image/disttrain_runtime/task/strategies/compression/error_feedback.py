"""Error feedback: the error of the compression in one step is added to the next step's values.

With the rank's gradient (or delta) g, its residual e and the compression function C, each step computes

    v = g + e        send C(v)        e ← v - C(v)

so information is delayed but never lost (Karimireddy et al. 2019, "Error Feedback Fixes SignSGD and other Gradient
Compression Schemes"). This helps even more for parameter deltas, where small changes accumulate over many local steps
(Sarfi et al. 2025, "Communication Efficient LLM Pre-training with SparseLoCo").

The residual is rank-local. A new residual is first staged and replaces the old one only on `commit`, so a step that is
skipped leaves it unchanged. Residuals are stored by parameter name and do not depend on the bucket layout.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor

from disttrain_runtime.task.strategies.compression.segments import Segment, get_bucket_key

RESIDUAL = "residual"
"""Key of the residuals in the rank-local state."""


class ErrorFeedback:
    """The residuals of one rank.

    Attributes:
        residuals: Committed residual by parameter name, of shape (numel,). A missing or empty entry means zero.
        loss_scale: Factor by which incoming gradients are scaled. Residuals are stored unscaled.
    """

    def __init__(self) -> None:
        self.residuals: dict[str, Tensor] = {}
        self.loss_scale = 1.0
        self._staged: dict[str, Tensor] = {}
        # Residuals are views into two buffers per bucket that swap roles on commit. Faulting in fresh memory would
        # take longer than computing the residual.
        self._committed_buffers: dict[str, Tensor] = {}
        self._staged_buffers: dict[str, Tensor] = {}
        self._spare_buffers: dict[str, Tensor] = {}

    def add_residual(self, flat: Tensor, segments: Sequence[Segment]) -> None:
        """Add the committed residuals to a bucket of shape (n,), in place."""
        for segment in segments:
            self._add_to(flat[segment.start : segment.end], segment.name)

    def get_buffer(self, flat: Tensor, segments: Sequence[Segment]) -> Tensor:
        """Return uninitialized memory like `flat` in which a codec can compute the bucket's compression error."""
        key = get_bucket_key(segments)
        buffer = self._spare_buffers.pop(key, None)
        if buffer is None or (buffer.shape, buffer.dtype, buffer.device) != (flat.shape, flat.dtype, flat.device):
            buffer = torch.empty_like(flat)
        self._staged_buffers[key] = buffer
        return buffer

    def stage(self, error: Tensor, segments: Sequence[Segment]) -> None:
        """Stage a bucket's compression error, computed in the memory from `get_buffer`, as its next residual."""
        if self.loss_scale != 1.0:
            error.div_(self.loss_scale)
        self._staged |= {segment.name: error[segment.start : segment.end] for segment in segments}

    def flush_into(self, tensors: Mapping[str, Tensor]) -> None:
        """Add the residuals to tensors that will not be compressed, and stage residuals of zero."""
        for name, tensor in tensors.items():
            if self._add_to(tensor, name):
                self._staged[name] = self.residuals[name].new_empty(0)

    def skip(self, names: Iterable[str]) -> None:
        """Keep the committed residuals of these parameters through the next commit."""
        for name in names:
            self._staged.pop(name, None)
            if name in self.residuals:
                # The committed buffer is overwritten in the next step.
                self._staged[name] = self.residuals[name].clone()

    def commit(self) -> None:
        """Make the staged residuals current."""
        self.residuals |= self._staged
        if self._staged_buffers.keys() - self._committed_buffers.keys():  # DDP may have rebuilt its buckets.
            self._committed_buffers, self._spare_buffers = {}, {}
        for key, buffer in self._staged_buffers.items():
            if key in self._committed_buffers:
                self._spare_buffers[key] = self._committed_buffers[key]
            self._committed_buffers[key] = buffer
        self.discard()

    def discard(self) -> None:
        """Discard the staged residuals."""
        self._staged = {}
        self._staged_buffers = {}

    def load(self, saved: Sequence[Mapping[str, Tensor]], rank: int, world_size: int) -> None:
        """Restore the residuals from the residuals of all ranks that saved a checkpoint.

        If the number of ranks has changed, every rank takes the mean of the saved residuals. This preserves their mean
        over the ranks, which the next step adds to the gradient.
        """
        if len(saved) == world_size:
            self.residuals = dict(saved[rank])
            return
        self.residuals = {
            name: torch.stack([residuals[name] for residuals in saved if name in residuals]).sum(0) / len(saved)
            for name in sorted({name for residuals in saved for name in residuals})
        }

    def _add_to(self, tensor: Tensor, name: str) -> bool:
        """Add a parameter's residual to a tensor with as many elements, and return whether there was one."""
        residual = self.residuals.get(name)
        if residual is None or not residual.numel():
            return False
        tensor.add_(residual.view_as(tensor).to(tensor.device), alpha=self.loss_scale)
        return True

"""Lets DDP finish a step in which some parameters got no gradient, as with layer drop or a mixture of experts.

DDP waits for every gradient, unless `find_unused_parameters` is set. That option costs every step a traversal of the
graph and another all-reduce, and nothing tells in advance whether a model will need it. Instead, a rank gives DDP zeros
for the gradients that are missing after its backward pass. A gradient that no rank had then becomes None again, so that
the optimizer skips the parameter as it would in one process: no weight decay, no momentum and no step count.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from disttrain_runtime.distributed.group import all_gather_async


class _ModelWithUsage(nn.Module):
    """Adds a parameter to DDP's reduction, without changing the model."""

    def __init__(self, model: nn.Module, usage: nn.Parameter) -> None:
        super().__init__()
        self.model = model
        self.usage = usage

    @override
    def forward(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.model(*args, **kwargs)


class GradientCompleter:
    """Completes DDP's reduction after a backward pass.

    Which parameters a rank has used travels as the gradient of one more parameter, in DDP's last bucket, so it takes no
    message of its own.

    Args:
        model: The model, on its device.
        is_accumulated: Whether a step has several backward passes.
        is_compressed: Whether the buckets are compressed. The usage is then sent separately, to keep it exact.

    Attributes:
        module: The module that DDP must wrap.
    """

    def __init__(self, model: nn.Module, *, is_accumulated: bool, is_compressed: bool) -> None:
        self._params = [param for param in model.parameters() if param.requires_grad]
        self._all_used = self._params[0].new_ones(len(self._params))
        self._usage = None if is_compressed else nn.Parameter(self._all_used.clone())
        self.module = model if self._usage is None else _ModelWithUsage(model, self._usage)
        self._sparse = {m.weight for m in model.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag) and m.sparse}
        # DDP reduces only in the last pass, and also waits for a parameter that has a gradient from an earlier one.
        self._in_last_pass: set[Tensor] | None = set() if is_accumulated else None
        if self._in_last_pass is not None:
            for param in self._params:
                param.register_post_accumulate_grad_hook(self._in_last_pass.add)  # type: ignore[no-untyped-call]

    def begin_pass(self) -> None:
        """Forget which parameters the previous backward pass has used."""
        if self._in_last_pass is not None:
            self._in_last_pass.clear()

    def complete(self) -> None:
        """Finish the reduction after the last backward pass of a step. Collective."""
        is_used = [param.grad is not None for param in self._params]
        is_all_used = all(is_used)
        if self._in_last_pass is not None:
            self._send_zeros([param for param in self._params if param not in self._in_last_pass])
        elif not is_all_used:
            self._send_zeros([param for param in self._params if param.grad is None])
        if self._usage is not None:
            self._usage.grad = None
            torch.autograd.backward(self._usage, self._all_used if is_all_used else self._usage.new_tensor(is_used))
            usage: Any = self._usage.grad
        else:
            usage, work = all_gather_async(torch.tensor(is_used, dtype=torch.uint8))
            if not is_all_used:  # Other ranks do not need the answer.
                work.wait()
                usage = usage.amax(0)
        if not is_all_used:
            for param, is_used_anywhere in zip(self._params, usage.tolist(), strict=True):
                if not is_used_anywhere:
                    param.grad = None

    def _send_zeros(self, params: Sequence[nn.Parameter]) -> None:
        """Run DDP's hooks of these parameters by adding zero to their gradients."""
        for param in params:
            zeros = param.new_zeros(()).expand_as(param)
            requires_grad = param.requires_grad  # The task may have frozen it since DDP was built.
            torch.autograd.backward(param.requires_grad_(), zeros.to_sparse(1) if param in self._sparse else zeros)
            param.requires_grad_(requires_grad)

"""Recognizes frozen parameters by their values, so that equal ones are neither written nor sent again.

`requires_grad=False` does not prove that a tensor stays the same: a moving average is updated through `.data`, which
leaves no trace, and a new process may load other pretrained weights. Every decision therefore rests on a digest of the
current values. XXH3 computes it at about the speed of a memory copy.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor, nn

from disttrain_runtime.serialization.digests import digest_each
from disttrain_runtime.torch_compat.tensors import LOCAL_TENSOR

FrozenTensors = Mapping[str, Mapping[str, Tensor]]
"""Tensors by the key of their entry, and then by their path in that entry, joined with dots."""


def find_frozen_parameters(module: nn.Module, prefix: str = "") -> dict[str, Tensor]:
    """Return this rank's values of the parameters that need no gradient, by `prefix` and state dict name."""
    return {
        prefix + name: getattr(value, LOCAL_TENSOR, value).detach()  # The attribute belongs to a DTensor.
        for name, value in module.state_dict(keep_vars=True).items()
        if isinstance(value, nn.Parameter) and not value.requires_grad and not value.is_meta
    }


def select_equal(tensors: Mapping[str, Tensor], digests: Mapping[str, str]) -> dict[str, Tensor] | None:
    """Return the tensors that `digests` names if all of them exist and have these digests, and otherwise None."""
    selected = {name: tensors[name] for name in digests if name in tensors}
    return selected if len(selected) == len(digests) and digest_each(selected) == digests else None

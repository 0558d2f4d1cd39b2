"""A fused optimizer needs its state in the memory format of the parameters, which digests of values do not see."""

from __future__ import annotations

import pytest
import torch

from support.optimizers.trial import Run, send_through_buffer

pytestmark = pytest.mark.torch


def build_adam_with_transposed_weight(model):
    model.mlp.weight.data = model.mlp.weight.data.T.contiguous().T
    return torch.optim.Adam(model.parameters(), fused=True)


def test_fused_optimizer_continues_exactly():
    first, second = Run(build_adam_with_transposed_weight), Run(build_adam_with_transposed_weight)
    first_state, second_state = first.track(), second.track()
    first.train(0, 3)
    second.model.load_state_dict(first.model.state_dict())
    second_state.load_state_dict(send_through_buffer(first_state.state_dict()))
    assert second.train(3, 6) == first.train(3, 6)

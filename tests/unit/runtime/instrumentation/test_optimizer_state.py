"""What an optimizer shows about the script's own resume."""

import pytest
import torch

from disttrain_runtime.instrumentation import observer

pytestmark = pytest.mark.torch


def build_parameters(gradient):
    parameter = torch.nn.Parameter(torch.ones(2))
    parameter.grad = None if gradient is None else torch.full((2,), gradient)
    return [parameter]


@pytest.mark.parametrize(
    ("rate", "gradient", "is_empty"), [(0.0, 0.0, True), (0.0, 1.0, False), (0.1, 0.0, False), (0.0, None, False)]
)
def test_step_without_rate_and_gradient_only_creates_state(rate, gradient, is_empty, monkeypatch):
    monkeypatch.setattr(observer, "_observer", None)
    monkeypatch.setattr(observer, "get_connection", lambda: None)
    assert observer._is_initializing_state(torch.optim.Adam(build_parameters(gradient), rate)) == is_empty


@pytest.mark.parametrize("hold", [lambda inner: inner, lambda inner: [inner], lambda inner: {"all": inner}])
def test_container_has_the_step_of_its_optimizers(hold):
    parameters = build_parameters(1.0)
    inner, container = torch.optim.Adam(parameters), torch.optim.Optimizer(parameters, {})
    container.optimizers = hold(inner)
    assert observer.read_optimizer_step(container) == 0
    inner.step()
    inner.step()
    assert observer.read_optimizer_step(container) == 2

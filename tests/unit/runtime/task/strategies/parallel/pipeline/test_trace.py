"""Discovery of layers, and tracing of what passes between them."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor, nn

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Arguments
from disttrain_runtime.task.strategies.parallel.pipeline.layers import find_layers
from disttrain_runtime.task.strategies.parallel.pipeline.placement import place_tensors
from disttrain_runtime.task.strategies.parallel.pipeline.segment import SegmentRunner, split_trace
from disttrain_runtime.task.strategies.parallel.pipeline.trace import Tracer
from disttrain_runtime.task.strategies.precision import Precision
from support.tasks.pipelines import WIDTH, Decoder, SkipNetwork, make_blocks

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")


def make_tracer(model: nn.Module) -> Tracer:
    return Tracer(model, find_layers(model), Precision("fp32", CPU))


class Residual(nn.Sequential):
    def forward(self, input: Tensor) -> Tensor:
        return input + super().forward(input)


class Branching(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.blocks = make_blocks(3)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.blocks[0](x)
        return self.blocks[2](self.blocks[1](hidden) if x.sum() > 0 else hidden)


def test_sequential_with_own_forward_is_not_a_chain() -> None:
    assert find_layers(nn.Sequential(*make_blocks())).is_chain
    assert not find_layers(Residual(*make_blocks())).is_chain


def test_split_point_opens_its_block() -> None:
    assert find_layers(SkipNetwork()).names == ["stem", "stages.0", "stages.1", "head"]
    assert find_layers(SkipNetwork(), ["stages.1.1"]).names == ["stem", "stages.0", "stages.1.0", "stages.1.1", "head"]


def test_own_plan_selects_the_blocks() -> None:
    model = nn.Module()
    model.tower, model.layers = Branching(), make_blocks(2)
    vars(model)["_pp_plan"] = {"layers": (["hidden_states"], ["hidden_states"])}
    assert find_layers(model).names == ["tower", "layers.0", "layers.1"]


def test_only_needed_activations_cross_a_boundary() -> None:
    with torch.device("meta"):
        model = SkipNetwork()
    trace = make_tracer(model).trace(torch.ones(3, WIDTH), training=True)
    assert [trace.find_crossing(position) for position in (1, 2, 3)] == [[(0, 0)], [(0, 0), (1, 0)], [(0, 0), (2, 0)]]


def test_parameter_is_placed_where_it_is_used() -> None:
    tracer, tokens = make_tracer(Decoder()), torch.zeros(2, 4, dtype=torch.long)
    segments = split_trace(tracer.trace(Arguments([tokens, tokens]), training=True), [(0, 2), (2, 3), (3, 5)])
    holders = place_tensors(tracer.structure, segments).holders
    assert [holders[f"{name}.weight"] for name in ("embedding", "blocks.1.0", "unused")] == [[0, 2], [1], [2]]


def test_other_layers_for_another_batch_are_refused() -> None:
    model, inputs = Branching(), torch.ones(2, WIDTH)
    tracer = make_tracer(model)
    (segment,) = split_trace(tracer.trace(inputs, training=True), [(0, 3)])
    with pytest.raises(TaskError, match="same layers in the same order .* at 'blocks.2'"):
        SegmentRunner(model, tracer.layers, CPU).run(segment, -inputs, (), key=0)
    assert type(model.blocks[0]) is nn.Sequential


def test_model_that_keeps_activations_is_traced() -> None:
    model = nn.Sequential(*make_blocks(2))
    vars(model)["last_output"] = model(torch.ones(1, WIDTH))
    assert len(make_tracer(model).trace(torch.ones(1, WIDTH), training=True).calls) == 2

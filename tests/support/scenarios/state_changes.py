"""Changes the structure of the state between two snapshots, and compares the planned one with one after a full walk."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn

from disttrain_runtime.recovery.tracking import optimizers
from disttrain_runtime.serialization.digests import digest_state, digest_tensor
from disttrain_runtime.torch_compat import model_plan
from disttrain_runtime.torch_compat.pytree import tree_map_only
from support.scenarios.early_writers import Rank, open_rank


class Target:
    """A random one of the layers that the changes apply to, with its optimizer state, and another such layer."""

    def __init__(self, rank: Rank, rng: random.Random) -> None:
        self.model, self.optimizer, self.rng = rank.model, rank.optimizer, rng
        self.layer, self.other = rng.sample(list(rank.model.layers), 2)
        self.state, self.other_state = rng.sample([s for s in rank.optimizer.state.values() if "moment" in s], 2)
        self.name = f"added_{rng.getrandbits(32)}"

    def draw(self) -> Tensor:
        """Return a new tensor, which may be large enough to be shared or to be copied in the background."""
        return torch.randn(self.rng.choice([(4, 4), (2, 8), (40, 40), (150, 150)]))


def add_layer(rank: Rank | Target) -> None:
    layer = nn.Linear(4, 4)
    layer.register_buffer("mean", torch.randn(4))
    rank.model.layers.append(layer)
    rank.optimizer.add_param_group({"params": list(layer.parameters()), "lr": 0.5})
    rank.optimizer.state[layer.weight].update(moment=torch.randn(4, 4), variance=torch.randn(4, 4), step=1)


def remove_layer(target: Target) -> None:
    if len(target.model.layers) > 2:
        del target.model.layers[0]  # This replaces the table of the list.


def swap_layers(target: Target) -> None:
    layers = target.model.layers
    layers[0], layers[1] = layers[1], layers[0]


def set_data(tensor: Tensor, convert: Callable[[Tensor], Tensor]) -> None:
    tensor.data = convert(tensor.data)


def rename(table: dict[str, Any], name: str) -> None:
    """Give the last item another key, unless the other changes need it, and add an item otherwise."""
    last = next(reversed(table))
    table[name] = table.pop(last) if last.startswith("added") else nn.Parameter(torch.randn(2))


CHANGES: dict[str, Callable[[Target], object]] = {
    "replace_weight": lambda t: setattr(t.layer, "weight", nn.Parameter(torch.randn(t.layer.weight.shape))),
    "add_weight": lambda t: setattr(t.layer, t.name, nn.Parameter(t.draw())),
    "rename_weight": lambda t: rename(t.layer._parameters, t.name),
    "remove_bias": lambda t: setattr(t.layer, "bias", None),
    "tie_weights": lambda t: setattr(t.layer, "weight", t.other.weight),
    "tie_memory": lambda t: set_data(t.layer.weight, lambda _: t.other.weight.data),
    "resize_weight": lambda t: set_data(t.layer.weight, lambda _: t.draw()),
    "transpose_weight": lambda t: set_data(t.layer.weight, Tensor.t),
    "convert_weight": lambda t: set_data(t.layer.weight, Tensor.double),
    "toggle_frozen": lambda t: t.model.hidden.bias.requires_grad_(not t.model.hidden.bias.requires_grad),
    "replace_buffer": lambda t: setattr(t.layer, "mean", t.draw()),
    "add_buffer": lambda t: t.model.head.register_buffer(t.name, t.draw()),
    "hide_buffer": lambda t: t.layer.register_buffer("mean", t.layer.mean, persistent=False),
    "add_layer_and_group": add_layer,
    "remove_layer": remove_layer,
    "swap_layers": swap_layers,
    "change_attribute": lambda t: setattr(t.model, "setting", t.rng.choice([0.5, "a\nb", None, t.draw(), {1: 2}])),
    "grow_list": lambda t: vars(t.model).setdefault("history", []).append(t.rng.choice([1.5, t.draw()])),
    "change_mode": lambda t: t.model.head.train(not t.model.head.training),
    "change_rate": lambda t: t.rng.choice(t.optimizer.param_groups).update(lr=t.rng.random() / 100),
    "add_hyperparameter": lambda t: t.optimizer.param_groups[0].update({t.name: 1}),
    "count_step": lambda t: t.state.update(step=t.rng.choice([t.rng.randrange(999), t.rng.random(), "a\n\0", None])),
    "replace_moment": lambda t: t.state.update(moment=torch.randn(t.state["moment"].shape)),
    "resize_moment": lambda t: set_data(t.state["moment"], lambda _: t.draw()),
    "transpose_moment": lambda t: t.state["moment"].t_(),
    "narrow_moment": lambda t: set_data(t.state["moment"], lambda data: data[1:]),
    "swap_moments": lambda t: t.state.update(moment=t.state["variance"], variance=t.state["moment"]),
    "share_moment": lambda t: t.state.update(moment=t.other_state["moment"]),
    "add_moment": lambda t: t.state.update({t.name: t.draw()}),
    "move_weight_into_moment": lambda t: set_data(t.layer.weight, lambda _: t.state["moment"]),
    "refer_to_moment": lambda t: setattr(t.optimizer, "latest", t.state["moment"]),
}


def _read_snapshot(rank: Rank) -> str:
    assert rank.snapshots.latest.step == rank.point.step, rank.snapshots.obstacle
    saved = rank.snapshots.open_latest()
    checked = saved.read_checked()
    storages = digest_state(checked["optimizers"].pop("tensors"))  # Only their bytes are loaded.
    values = tree_map_only(Tensor, lambda t: (t.dtype, t.shape, digest_tensor(t)), [saved.read_state(), checked])
    return repr([storages, values])


def _take_walked_snapshot(rank: Rank) -> None:
    """Take a snapshot without any earlier plan, and then put those plans back."""
    replacements = [
        (model_plan, "_plans", {}),
        (model_plan, "_follows_tables", lambda *_: False),
        (optimizers, "read_state_values", lambda *_: None),
        (rank.state.optimizers, "_plan", None),
        (rank.taker, "_packing_plans", {}),
        (rank.taker._writer, "_packing_plans", defaultdict(dict)),
    ]
    with ExitStack() as stack:
        for replacement in replacements:
            stack.enter_context(patch.object(*replacement))
        rank.sync(is_blocking=True)


def find_stale_snapshots(changes: Sequence[str], seed: int) -> Iterator[str]:
    """Make some changes in turn, and yield each one after which the planned snapshot is wrong."""
    rng = random.Random(seed)
    with open_rank(torch.device("cpu")) as rank:
        rank.model.layers = nn.ModuleList()
        for _ in range(4):
            add_layer(rank)
        rank.sync(is_blocking=True)
        for name in changes:
            rank.train()
            CHANGES[name](Target(rank, rng))
            rank.sync(is_blocking=rng.random() < 0.5)
            rank.snapshots.finish_copy()
            planned = _read_snapshot(rank)
            _take_walked_snapshot(rank)
            if planned != _read_snapshot(rank):
                yield name

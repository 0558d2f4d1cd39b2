"""Baselines for streaming DiLoCo and for model averaging with worker-level differential privacy."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor, nn
from typing_extensions import override

from benchmarks.strategies.baselines.data_parallel import LocalBaseline
from disttrain_runtime.strategies.sync.diloco import split_into_fragments


class StreamingDiLoCo(LocalBaseline):
    """Streaming DiLoCo. Each fragment of the parameters has its own outer SGD and synchronizes at its own offset."""

    @override
    def setup(self) -> None:
        super().setup()
        index_groups = split_into_fragments([p.numel() for p in self.params], self.settings["fragments"])
        self.fragment_params = [[self.params[i] for i in indices] for indices in index_groups]
        self.global_params = [
            nn.Parameter(nn.utils.parameters_to_vector(params_in_fragment).detach())
            for params_in_fragment in self.fragment_params
        ]
        self.outer = [torch.optim.SGD([c], lr=0.7, momentum=0.9, nesterov=True) for c in self.global_params]

    @override
    def exchange(self) -> None:
        every = self.settings["every_steps"]
        count = len(self.fragment_params)
        for number, params_in_fragment in enumerate(self.fragment_params):
            if self.steps % every != (number + 1) * every // count % every:
                continue
            global_params = self.global_params[number]
            delta = (
                global_params.detach() - nn.utils.parameters_to_vector(params_in_fragment).detach()
            ) / self.world_size
            dist.all_reduce(delta)
            global_params.grad = delta
            self.outer[number].step()
            nn.utils.vector_to_parameters(global_params.detach(), params_in_fragment)


class DpFedAvg(LocalBaseline):
    """DP-FedAvg. Each rank clips its delta and adds its share of the noise, and the optimizer state is reset."""

    @override
    def setup(self) -> None:
        super().setup()
        self.global_params = self.flat_params

    @override
    def exchange(self) -> None:
        if self.steps % self.settings["every_steps"]:
            return
        privacy = self.settings["privacy"]
        delta = self.clip(self.global_params - self.flat_params, privacy.max_grad_norm)
        delta += torch.randn_like(delta) * privacy.noise_multiplier * privacy.max_grad_norm / self.world_size**0.5
        dist.all_reduce(delta)
        self.global_params = self.global_params - delta / self.world_size
        self.set_flat_params(self.global_params.clone())
        self.optimizer.state.clear()

    def clip(self, change: Tensor, bound: float) -> Tensor:
        """Scale a delta down to a norm of at most `bound`."""
        return change * min(1.0, bound / float(change.norm()))

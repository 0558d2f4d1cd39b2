"""`ZeroState`: one rank's part of a DeepSpeed engine, as live tensors that are read without communication.

ZeRO gives an ordinary optimizer flat master weights in place of the parameters. Once the master weights have names, the
session copies and checks that optimizer like any other.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce
from typing import Any

import torch.distributed as dist
import xxhash
from torch import Tensor, nn
from typing_extensions import override

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.recovery.state.dtensors import load_local_tensors
from disttrain_runtime.recovery.state.rank_state import export_weights
from disttrain_runtime.recovery.tracking.kinds import Adapter
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.training_calls.deepspeed import private_api

_MASTER, _PARTITION = "master weights", "flat weights"


class ZeroState:
    """The state of an engine that has an optimizer, and for which `find_obstacle` has found nothing.

    Attributes:
        optimizer: The optimizer inside DeepSpeed's wrapper, for `StateRoots.get_optimizers`.
        counters: The steps, the loss scale and DeepSpeed's own scheduler, for `StateRoots.objects`.
    """

    def __init__(self, engine: Any) -> None:
        self.engine = engine
        self.optimizer = engine.basic_optimizer
        self.counters = _Counters(engine)
        self._wrapper = engine.optimizer
        self._is_stage_3 = engine.zero_optimization_partition_weights()
        kind = type(self._wrapper).__name__
        self._groups = getattr(self._wrapper, private_api.PARAMETER_GROUPS[kind]) if self.has_master_weights else []
        if kind == "FP16_UnfusedOptimizer":
            self._groups = [[parameter] for group in self._groups for parameter in group]
        names = {id(parameter): name for name, parameter in engine.module.named_parameters()}
        self._labels = [_label_group(index, group, names) for index, group in enumerate(self._groups)]

    @property
    def has_master_weights(self) -> bool:
        """Whether the optimizer updates other tensors than the parameters. Only stage 0 in float32 does not."""
        return self._wrapper is not self.optimizer

    @property
    def is_accumulating(self) -> bool:
        """Whether the engine has counted batches whose gradients no update has used."""
        engine = self.engine
        is_counting = getattr(engine, "managed_gradient_accumulation", lambda: True)()
        is_counting = is_counting and getattr(engine, private_api.BOUNDARY) is None
        return bool(is_counting and engine.micro_steps % engine.gradient_accumulation_steps())

    def _list_masters(self) -> dict[str, Tensor]:
        if self._is_stage_3:  # The optimizer's groups are empty between its steps.
            masters = self._wrapper.fp32_partitioned_groups_flat
        else:
            masters = [p for group in self.optimizer.param_groups for p in group["params"] if self.has_master_weights]
        return {_MASTER + label: master for label, master in zip(self._labels, masters, strict=True)}

    def _list_flat_weights(self) -> dict[str, Tensor]:
        """Return this rank's part of the weights that stages 1 and 2 gather after each update."""
        wrapper = self._wrapper
        groups = next((getattr(wrapper, name) for name in private_api.PARTITIONS if hasattr(wrapper, name)), ())
        return {
            _PARTITION + self._labels[index]: parts[dist.get_rank(wrapper.real_dp_process_group[index])]
            for index, parts in enumerate(groups)
        }

    def list_weights(self) -> list[Tensor]:
        """Return this rank's part of the weights that are trained."""
        parameters = (parameter for parameter in self.engine.module.parameters() if parameter.requires_grad)
        return list(self._list_flat_weights().values() or map(get_local_part, parameters))

    def list_partitions(self) -> dict[str, Tensor]:
        """Return the master weights, and this rank's part of each parameter unless that is a view of them."""
        masters = self._list_masters()
        storages = {master.untyped_storage().data_ptr() for master in masters.values() if self._is_stage_3}
        parts = {name: get_local_part(parameter) for name, parameter in self.engine.module.named_parameters()}
        return masters | {n: part for n, part in parts.items() if not _is_view(part, storages)}

    def state_dict(self) -> dict[str, Tensor]:
        """Return views of the weights, master weights and buffers. Nothing is included that a load can gather."""
        module = self.engine.module
        flat = self._list_flat_weights()
        gathered = {id(parameter) for group in self._groups for parameter in group if flat}
        omitted = {name for name, p in module.named_parameters() if id(p) in gathered or hasattr(p, "ds_tensor")}
        state = {name: tensor for name, tensor in export_weights(module).items() if name not in omitted}
        state |= self.list_partitions() if self._is_stage_3 else self._list_masters() | flat
        return {name.replace(":", ".").lstrip("."): tensor.detach() for name, tensor in state.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Copy the result of `state_dict` into the engine. Collective.

        Raises:
            RecoveryError: It has other parameters, or has them in another order.
        """
        live = self.state_dict()
        if live.keys() != state.keys():
            saved, own = (next((n for n in a if n not in b), "nothing") for a, b in ((state, live), (live, state)))
            raise RecoveryError(
                f"the saved state has {saved} where DeepSpeed now has {own}. Keep the ZeRO stage, the precision, and "
                "the order of the parameters in the model and in the optimizer's groups"
            )
        if self._is_stage_3:
            self._wrapper.checkpoint_event_prologue()  # The next forward pass would use the gathered initial weights.
        if flat := self._list_flat_weights():
            # DeepSpeed gathers the weights from the master weights, but the script may have changed only the former.
            for name, master in zip(flat, self._list_masters().values(), strict=True):
                master.detach().copy_(state[name])
            self._wrapper.update_lp_params()
            setattr(self._wrapper, private_api.ARE_MOMENTS_LINKED, False)
        load_local_tensors(live, state)
        if self._is_stage_3:
            self._wrapper.checkpoint_event_epilogue()


def get_local_part(parameter: Any) -> Tensor:
    """Return this rank's part of a parameter of stage 3 without its padding, or any other parameter as it is."""
    part: Tensor = getattr(parameter, "ds_tensor", parameter)
    if not hasattr(parameter, "ds_tensor"):
        return part
    start = dist.get_rank(parameter.ds_process_group) * part.numel()
    part = part.detach()[: max(parameter.ds_numel - start, 0)]
    return part if parameter.requires_grad else nn.Parameter(part, requires_grad=False)  # Snapshots may omit it.


def _is_view(tensor: Tensor, storages: set[int]) -> bool:
    return bool(storages) and tensor.untyped_storage().data_ptr() in storages


def _label_group(index: int, parameters: list[Any], names: Mapping[int, str]) -> str:
    """Return a name that depends on the names, shapes and order of the parameters in a flat tensor.

    DeepSpeed loads such a tensor by position, so layers that are declared in another order would exchange weights.
    """
    layout = [(names[id(p)], *getattr(p, "ds_shape", p.shape)) for p in parameters]
    digest = xxhash.xxh32_hexdigest(ascii(layout).encode())
    return f" {index} ({summarize_names([name for name, *_ in layout])}; layout {digest})"


class _Counters(Adapter):
    """The values that training changes in DeepSpeed's own objects, without their settings."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine

    def _find(self, path: str) -> Any:
        return reduce(lambda owner, name: getattr(owner, name, None), filter(None, path.split(".")), self._engine)

    def _list_tables(self) -> dict[str, dict[str, Any]]:
        owners = {path: self._find(path) for path in private_api.COUNTERS}  # `load_checkpoint` replaces some.
        return {
            path: vars(owner)
            for path, owner in owners.items()
            if any(cls.__module__.startswith("deepspeed.") for cls in type(owner).__mro__)
            # A fixed loss scale is a setting.
            if "loss_scale" not in path or vars(owner).get("dynamic") or vars(owner).get("dynamic_loss_scale")
        }

    @override
    def read(self) -> Any:
        counters = {
            path: {name: table[name] for name in private_api.COUNTERS[path] if name in table}
            for path, table in self._list_tables().items()
        }
        return counters, {path: scaler.state_dict() for path in private_api.SCALERS if (scaler := self._find(path))}

    @override
    def write(self, state: Any) -> None:
        counters, scalers = state
        for path, table in self._list_tables().items():
            table.update(counters.get(path, {}))
        for path, values in scalers.items():
            self._find(path).load_state_dict(values)

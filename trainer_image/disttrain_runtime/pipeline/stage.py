"""One run of layers on one rank, as torch's schedules want it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.generators import reseed_torch
from disttrain_runtime.pipeline.inbox import Inbox, Messages, addressed, tag_of
from disttrain_runtime.precision import Precision
from disttrain_runtime.randomness import further, key
from disttrain_runtime.task import call

Values = tuple[Any, ...]


def as_tuple(value: Any) -> Values:
    """What travels: one tensor or several."""
    return value if isinstance(value, tuple) else (value,)


@dataclass(slots=True)
class Turn:
    """What a run of layers goes through next. Apart from the module, which looks at each thing that is set in it."""

    feed: Sequence[Any] = ()
    """Of the first run of a model, by microbatch."""
    luck: int = 0
    weights: Sequence[float] = ()
    """Of the last run: by which each microbatch's loss counts."""
    halves: bool = True
    """Whether a schedule may go backward to the inputs first, and to the weights later."""
    microbatch: int = 0
    inputs_require_grad: dict[int, bool] = field(default_factory=dict)
    """By microbatch. torch records this too, but under a private name that differs between versions."""


class Chunk(nn.ModuleList):
    """The layers. The first run of a model is given nothing, and takes its inputs, of whatever make, from its turn."""

    def __init__(self, layers: Sequence[nn.Module], first_layer: int, precision: Precision) -> None:
        super().__init__(layers)
        self.first_layer, self.precision = first_layer, precision
        self.turn = Turn()
        self.dtypes: Sequence[torch.dtype] = ()
        """Of what comes out, as its reader expects it."""

    @override
    def forward(self, *values: Tensor) -> Any:
        turn = self.turn
        turn.inputs_require_grad[turn.microbatch] = any(isinstance(v, Tensor) and v.requires_grad for v in values)
        value: Any = turn.feed[turn.microbatch] if not self.first_layer else values[0] if len(values) == 1 else values
        luck = key(turn.luck, turn.microbatch)
        with self.precision.forward():
            for number, layer in enumerate(self, self.first_layer):
                if self.training:
                    # Each draws its own numbers: the same ones wherever the model is cut, in whatever order.
                    reseed_torch(further(luck, number))
                value = call(layer, value)
        if isinstance(value, tuple):
            return tuple(t.to(d) for t, d in zip(value, self.dtypes, strict=True))
        return value if value.dtype is self.dtypes[0] else value.to(self.dtypes[0])


def forward_phase(device: torch.device, *, shared: bool) -> Phase:
    """Whether a stage may wait for others while its layers run. On a GPU it always may: what a neighbour sends is waited for by the device, and the
    processor runs ahead until it has to stop."""
    return Phase.SYNCHRONISING if shared or device.type == "cuda" else Phase.FORWARD


class Stage(PipelineStage):
    """Says in which part of the step the rank is: what is not forward or backward is waiting for a neighbour."""

    def __init__(
        self, chunk: Chunk, number: int, of: int, before: Sequence[Tensor], after: Sequence[Tensor],
        device: torch.device, group: dist.ProcessGroup, enter: Callable[[Phase], None], *, shared: bool,
    ) -> None:  # fmt: skip
        """`shared`: other ranks compute these layers, too, and each waits for the others on the way."""
        super().__init__(
            chunk, number, of, device, input_args=tuple(before), output_args=tuple(after), group=group
        )  # fmt: skip
        self._chunk, self._enter = chunk, enter
        self._forward = forward_phase(device, shared=shared)
        self._peers: dict[int, int] = {}
        self._in_one_go = set[int]()

    @override
    def _resolve_peer_global_rank(self, stage_idx: int) -> int:
        """Neighbours stay who they are; torch looks them up for each message."""
        if stage_idx not in self._peers:
            self._peers[stage_idx] = super()._resolve_peer_global_rank(stage_idx)
        return self._peers[stage_idx]

    @override
    def _post_metadata_inference_cleanup(self) -> None:
        """No shape has to be found out by running layers, so nothing is left behind. torch would let go of what FSDP has gathered, and replicas
        whose microbatches have another size than before would gather again, alone."""

    @override
    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        self._chunk.turn.microbatch = fwd_chunk_id
        return self._within(self._forward, super().forward_one_chunk, (fwd_chunk_id, *args), kwargs)

    @override
    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, full_backward: bool = True, **kwargs: Any) -> Any:
        """torch finds the second half of a backward pass on the way to the inputs: where none of them needs a gradient, there is only one half."""
        turn = self._chunk.turn
        turn.microbatch = bwd_chunk_id
        if not (full_backward or self.is_first or (turn.inputs_require_grad[bwd_chunk_id] and turn.halves)):
            self._in_one_go.add(bwd_chunk_id)
            full_backward = True
        return self._within(
            Phase.BACKWARD,
            super().backward_one_chunk,
            (bwd_chunk_id, *args),
            {"full_backward": full_backward, **kwargs},
        )

    @override
    def backward_maybe_with_nosync(self, backward_type: str, bwd_kwargs: Any, last_backward: bool = False) -> Any:
        """A backward pass begins with the loss's weight where torch would begin with 1: a product would be two operations more."""
        if self.is_last and backward_type != "weight":
            loss, turn = bwd_kwargs["stage_output"], self._chunk.turn
            weight = torch.full_like(as_tuple(loss)[0], turn.weights[turn.microbatch])
            bwd_kwargs["output_grads"] = (weight,) if isinstance(loss, tuple) else weight
        if backward_type == "input":
            # Before 2.16, torch detaches the outputs in place, which raises for a view such as that of nn.Flatten.
            bwd_kwargs["stage_output"] = tuple(
                output.clone() if output._is_view() else output for output in as_tuple(bwd_kwargs["stage_output"])
            )
        return super().backward_maybe_with_nosync(backward_type, bwd_kwargs, last_backward)

    @override
    def backward_weight_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        if bwd_chunk_id in self._in_one_go:
            self._in_one_go.remove(bwd_chunk_id)
            return None
        return self._within(Phase.BACKWARD, super().backward_weight_one_chunk, (bwd_chunk_id, *args), kwargs)

    def _within(self, phase: Phase, work: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        self._enter(phase)
        try:
            done = work(*args, **kwargs)
        except RuntimeError as error:  # torch wraps what a layer raises: it is the layer's error that people must read
            raise error.__cause__ or error from None
        self._enter(Phase.SYNCHRONISING)
        return done


class EarlyStage(Stage):
    """On a CPU. Its receives are under way before the schedule wants them (see `inbox`), so the schedule is given none."""

    def look_ahead(self, ahead: int, microbatches: int) -> None:
        """Before the first step. Each microbatch that is asked for early takes the memory of what passes between two runs."""
        run = self.stage_index
        self._inputs = Inbox(super().get_fwd_recv_ops, tag_of(run, backward=False), ahead, microbatches)
        self._gradients = Inbox(super().get_bwd_recv_ops, tag_of(run, backward=True), ahead, microbatches)

    @override
    def get_fwd_recv_ops(self, fwd_chunk_id: int) -> Messages:
        self._inputs.ask(fwd_chunk_id)
        return []

    @override
    def get_bwd_recv_ops(self, bwd_chunk_id: int) -> Messages:
        self._gradients.ask(bwd_chunk_id)
        return []

    @override
    def get_fwd_send_ops(self, fwd_chunk_id: int) -> Messages:
        return addressed(super().get_fwd_send_ops(fwd_chunk_id), tag_of(self.stage_index + 1, backward=False))

    @override
    def get_bwd_send_ops(self, bwd_chunk_id: int) -> Messages:
        return addressed(super().get_bwd_send_ops(bwd_chunk_id), tag_of(self.stage_index - 1, backward=True))

    @override
    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        self._inputs.wait(fwd_chunk_id)
        return super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)

    @override
    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        self._gradients.wait(bwd_chunk_id)
        return super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)

"""`Task`, the description of a model, its data and its optimizer that a job's entrypoint returns.

The runtime supplies the loop, the parallelism, the synchronization and the checkpoints. The entrypoint is a function
whose typed parameters are the job's arguments:

    def build(lr: float = 0.1, epochs: int = 3) -> Task: ...
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from disttrain_contract.messages import EVAL_LOSS
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.state.stateful import Stateful
from disttrain_runtime.torch_compat.pytree import register_pytree_node, tree_leaves

Loss = Callable[[Any, Any], Tensor]
"""Maps (outputs, targets) to the mean loss over the samples of a batch, like `F.cross_entropy`.

The result has the shape (). It may also average over the tokens that are not padding. See `Task.weight`.
"""

Weight = Callable[[Any], Tensor]
"""Maps targets to the weight of each sample or token in the mean loss, as a tensor of shape (samples, ...)."""

LOSS = EVAL_LOSS
"""The name of the metric that every task has."""
Metric = Callable[[Any, Any], Tensor]
"""Maps (outputs, targets) to one value per sample or token, of shape (samples, ...), which the runtime averages."""


OWN_LOOP_ADVICE = (
    "A Task has one loss and one update per step. For a recipe that needs its own loop, such as a GAN, write that loop "
    "in a script, and run it with --resume-loops"
)


class Arguments(list[Any]):
    """The inputs of a model that takes several positional arguments."""


register_pytree_node(Arguments, lambda values: (list(values), None), lambda values, _: Arguments(values))


def get_model_loss(outputs: Any, targets: Any) -> Tensor:
    """Return the loss that the model has computed. This is the default of `Task.loss`.

    Raises:
        TaskError: The outputs are not a scalar tensor, and have neither an entry `loss` nor exactly one scalar.
    """
    loss = outputs.get("loss") if isinstance(outputs, Mapping) else getattr(outputs, "loss", None)
    if isinstance(loss, Tensor):
        return loss
    values = (
        outputs.values()
        if isinstance(outputs, Mapping)
        else outputs
        if isinstance(outputs, (tuple, list))
        else [outputs]
    )
    scalars = [value for value in values if isinstance(value, Tensor) and not value.dim()]
    if len(scalars) == 1:
        return scalars[0]
    if scalars:
        raise TaskError(
            f"Task: loss is not set, and the model returned {len(scalars)} scalars. Set loss to a function of "
            f"(outputs, targets) that selects or adds them. {OWN_LOOP_ADVICE}"
        )
    raise TaskError(
        f"Task: loss is not set, and the model returned no loss in its {type(outputs).__name__}. Put the labels into "
        "the samples if the model computes its loss from them, or set loss to a function of (outputs, targets)"
    )


@dataclass(frozen=True, kw_only=True)
class Counted:
    """A metric that is not a mean over samples, such as F1. It is computed once from counts summed over all ranks."""

    counts: Callable[[Any, Any], Tensor]
    """Maps (outputs, targets) to a tensor of shape (n,), with the same n for every batch."""
    value: Callable[[Tensor], Tensor | float]
    """Maps the float64 sum of all counts to the metric."""


@dataclass(frozen=True, kw_only=True)
class TaskEvent:
    """The argument of a callback."""

    step: int
    """The number of completed steps."""
    metrics: Mapping[str, float]
    """`loss` and `lr` after a step, and otherwise the results of the latest evaluation. All ranks get the same."""
    is_rank_zero: bool
    """Whether this is the one rank that should write files and logs."""


@dataclass(frozen=True, kw_only=True)
class Task:
    """Everything that is specific to one training run.

    Example:
        Task(model=model, train_data=dataset, loss=F.cross_entropy, optimizer=AdamW, batch_size=64, epochs=3)

    Raises:
        TaskError: A field is invalid. The message names it.
    """

    model: nn.Module
    """The model, on the CPU or the meta device. All ranks build the same one, because they are seeded alike.

    The runtime moves it to the device and calls `train()`. A layer that must stay in evaluation mode overrides that
    method.
    """
    train_data: Any
    """A dataset or a stream whose items are dicts or tuples (*inputs, targets). `__getitems__` is used if it exists.

    A stream is an `IterableDataset` that yields the same samples on all ranks, or a function of (index, count) that
    returns the stream of one of `count` replicas.
    """
    loss: Loss = get_model_loss
    """Returns the mean loss of a batch. The default is the loss that the model returns, as in transformers."""
    optimizer: Callable[[Iterable[nn.Parameter]], Optimizer | Sequence[Optimizer]]
    """Creates the optimizer from the parameters, for example `partial(torch.optim.SGD, lr=0.1)`.

    It may return a list of optimizers over disjoint parameters, such as Muon and AdamW. All of them step in each step.
    """
    batch_size: int
    """The samples in one step, over all ranks. More workers make a step faster but do not change it."""
    steps: int | None = None
    """The number of optimizer steps to train. Set either this or `epochs`."""
    epochs: int | None = None
    """The number of passes over `train_data`, which must have a length."""
    weight: Weight | None = None
    """The terms that the loss averages over, if not the samples, for example `lambda targets: targets != PADDING`.

    It makes the gradient independent of how a batch is split, and is called on the CPU. A loss over padded tokens needs
    it, except in a text generation model of transformers that gets `labels`.
    """
    schedule: Callable[[Optimizer], LRScheduler] | None = None
    """Creates the learning rate scheduler of each optimizer, which is stepped once per training step.

    A scheduler that takes a metric, such as `ReduceLROnPlateau`, is stepped after each evaluation instead, or with the
    mean training loss if there is no `eval_data`. The interval is `spec.evaluation.everySteps`, or else one epoch.
    """
    eval_data: Any = None
    """The dataset for evaluation, with items like the items of `train_data`. It cannot be a stream."""
    metrics: Mapping[str, Metric | Counted] = field(default_factory=dict)
    """The metrics of an evaluation besides the loss, by name. A function returns one value per sample or token."""
    extra_state: Mapping[str, Stateful] = field(default_factory=dict)
    """Further objects to save and recover with the model, by name, such as an `AveragedModel`.

    Change them only in `on_step`, `on_evaluation` or a hook of the optimizer, and in the same way on all ranks.
    With `strategy.parallelism`, they cannot be a copy or a part of the model.
    """
    on_step: Callable[[TaskEvent], object] | None = None
    """Called on every rank after each update, without gradients. It must be quick and must not communicate."""
    on_evaluation: Callable[[TaskEvent], object] | None = None
    """Called on every rank after each evaluation."""
    on_end: Callable[[TaskEvent], object] | None = None
    """Called on every rank when training is complete, after the final checkpoint and evaluation."""
    collate: Callable[[list[Any]], Any] | None = None
    """Maps a list of samples to a dict or a tuple (*inputs, targets). The default is torch's `default_collate`."""
    num_loader_workers: int = 0
    """The number of loader processes per rank. With 0, the training process loads the data. A stream uses at most 1."""
    tensor_plan: Mapping[str, Any] = field(default_factory=dict)
    """For tensor parallelism: the style of each layer, such as "colwise" or "rowwise", by a name with wildcards.

    The default is the model's own plan, or else the attention and feed-forward layers that are recognized by name.
    """
    processor: Any = None
    """A tokenizer or processor, or anything else with `save_pretrained`. `disttrain export` adds its files."""

    pretrained: str | os.PathLike[str] | None = None
    """A safetensors file, or a folder of them as `save_pretrained` writes it, with the model's initial weights.

    Each rank reads only its own part. With a model on the meta device, no rank needs memory for the whole model.
    """
    initializer: Callable[[nn.Module], object] | None = None
    """For a model on the meta device: initializes one module, like the function that is passed to `model.apply`.

    It runs after the layers' own initialization (`reset_parameters`, or the initialization of transformers), which is
    all that most models need. It sees whole tensors on the CPU, and does not affect the tensors that `pretrained`
    provides.
    """

    def __post_init__(self) -> None:
        for message in _find_errors(self):
            raise TaskError(f"Task: {message}")
        if self.weight is None and (weight := _derive_class_weights(self.loss)) is not None:
            object.__setattr__(self, "weight", weight)

    @property
    def total_steps(self) -> int:
        """The number of steps to train."""
        if self.steps is not None:
            return self.steps
        return (self.epochs or 0) * -(-len(self.train_data) // self.batch_size)

    @property
    def is_streaming(self) -> bool:
        """Whether `train_data` can only be iterated over."""
        return not _is_map_style(self.train_data)

    @property
    def smallest_batch_size(self) -> int:
        """The size of the last batch of an epoch, as far as it is known."""
        samples = len(self.train_data) if isinstance(self.train_data, Sized) else 0
        return samples % self.batch_size or self.batch_size


def is_split_stream(data: Any) -> bool:
    """Return whether `train_data` is a function that returns one stream per replica."""
    return callable(data) and (isinstance(data, type) or not (isinstance(data, Iterable) or _is_map_style(data)))


def _is_map_style(data: Any) -> bool:
    is_indexed = isinstance(data, Sized) and hasattr(data, "__getitem__")
    return is_indexed and not isinstance(data, torch.utils.data.IterableDataset)


def _derive_class_weights(loss: Loss) -> Weight | None:
    """Return the weights by whose sum a torch loss with class weights divides, or None for any other loss.

    Without them, class weights would have no effect on a batch of one sample.
    """
    if not isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) or loss.weight is None or loss.reduction != "mean":
        return None
    class_weights, ignored = (
        loss.weight.detach().cpu().clone(),
        loss.ignore_index,
    )  # The loss itself moves to the device.

    def weight(targets: Tensor) -> Tensor:
        if targets.is_floating_point():
            return torch.ones(len(targets))  # With class probabilities, all samples weigh the same.
        # Targets may be on the GPU, or be bytes, which would index as a mask.
        targets = targets.cpu().long()
        counted = targets != ignored
        return class_weights[torch.where(counted, targets, 0)] * counted

    return weight


def call_model(model: Callable[..., Any], inputs: Any) -> Any:
    """Call the model on a batch's inputs. A mapping and `Arguments` are unpacked."""
    if isinstance(inputs, Tensor):  # The Mapping check is slower, and a pipeline calls this for each layer.
        return model(inputs)
    if isinstance(inputs, Arguments):
        return model(*inputs)
    return model(**inputs) if isinstance(inputs, Mapping) else model(inputs)


def dataclass_to_dict(outputs: Any) -> Any:
    """Convert a dataclass to a dict of its fields, because torch's pytree treats an unregistered one as a leaf."""
    if not is_dataclass(outputs) or isinstance(outputs, Mapping):
        return outputs
    return {f.name: getattr(outputs, f.name) for f in fields(outputs)}


def zero_loss(outputs: Any) -> Tensor:
    """Return a zero loss that depends on all outputs, for a batch whose weights are all zero.

    The mean would be NaN, but other ranks still wait for this rank's gradients.
    """
    tensors = [
        leaf
        for leaf in tree_leaves(dataclass_to_dict(outputs))
        if isinstance(leaf, Tensor) and leaf.is_floating_point()
    ]
    if not tensors:
        raise TaskError(
            "Task: with weight, the model must return tensors, or tuples, lists, dicts or a dataclass of them, "
            f"not {_get_type_name(outputs)}"
        )
    # A scalar may be the model's own mean of no terms, whose gradient is NaN even if it is multiplied by zero.
    tensors = [tensor for tensor in tensors if tensor.dim() or not tensor.isnan()] or tensors
    return torch.stack([tensor.flatten()[:0].sum() for tensor in tensors]).sum()


def _find_errors(task: Task) -> Iterable[str]:
    if not isinstance(task.model, nn.Module):
        advice = f". {OWN_LOOP_ADVICE}" if isinstance(task.model, (tuple, list, Mapping)) else ""
        yield f"model must be a torch.nn.Module, not {_get_type_name(task.model)}{advice}"
    elif not any(p.requires_grad for p in task.model.parameters()):
        yield "model has no parameter that requires a gradient, so there is nothing to train"
    if task.is_streaming and not isinstance(task.train_data, torch.utils.data.DataLoader):
        yield from _find_stream_errors(task)
    else:
        yield from _find_data_errors("train_data", task.train_data)
    yield from _find_initial_value_errors(task)
    yield from _find_metric_errors(task)
    yield from _find_number_errors(task)
    for name in ("loss", "optimizer", "weight", "schedule", "collate"):
        value = getattr(task, name)
        if not callable(value) and not (value is None and name in ("weight", "schedule", "collate")):
            advice = f". {OWN_LOOP_ADVICE}" if name == "loss" and isinstance(value, (tuple, list, Mapping)) else ""
            yield f"{name} must be callable, not {_get_type_name(value)}{advice}"
    if task.processor is not None and not hasattr(task.processor, "save_pretrained"):
        yield f"processor must have save_pretrained, as a tokenizer does, but it is a {_get_type_name(task.processor)}"
    yield from _find_callback_errors(task)
    if isinstance(task.optimizer, (Optimizer, list, tuple)):
        yield "optimizer must be a function that creates one from parameters (use functools.partial), not an optimizer"


def _find_callback_errors(task: Task) -> Iterable[str]:
    for name in ("on_step", "on_evaluation", "on_end"):
        if (callback := getattr(task, name)) is None:
            continue
        try:
            inspect.signature(callback).bind(None)
        except TypeError:
            yield f"{name} must be a function of one argument, a TaskEvent"
        except ValueError:  # A built-in function may have no signature.
            pass
    if task.on_evaluation is not None and task.eval_data is None:
        yield "on_evaluation is given but eval_data is not. Add eval_data, or remove the callback"
    if not isinstance(task.extra_state, Mapping):
        yield f"extra_state must be a dict of objects by name, not {_get_type_name(task.extra_state)}"
        return
    for name, value in task.extra_state.items():
        if not isinstance(value, Stateful):
            yield f"extra_state[{name!r}] must have state_dict() and load_state_dict(), unlike {_get_type_name(value)}"


def _find_initial_value_errors(task: Task) -> Iterable[str]:
    if task.pretrained is not None and not isinstance(task.pretrained, (str, os.PathLike)):
        yield f"pretrained must be the path of a safetensors file or of a folder, not {_get_type_name(task.pretrained)}"
    if task.initializer is not None and not callable(task.initializer):
        yield f"initializer must be callable, not {_get_type_name(task.initializer)}"


def _find_metric_errors(task: Task) -> Iterable[str]:
    if task.eval_data is not None:
        yield from _find_data_errors("eval_data", task.eval_data)
    elif task.metrics:
        yield "metrics are given but eval_data is not. Add eval_data, or remove the metrics"
    if LOSS in task.metrics:
        yield f"a metric cannot be called {LOSS}, which is the name of the mean loss"


def _find_data_errors(name: str, data: Any) -> Iterable[str]:
    if isinstance(data, torch.utils.data.DataLoader):
        yield f"{name} must be the Dataset itself, not a DataLoader, because the runtime assigns samples to ranks"
    elif not _is_map_style(data):
        yield (
            f"{name} must be a map-style dataset with len() and [i], not {_get_type_name(data)}. "
            "For a stream, pass list(itertools.islice(stream, n))"
        )
    elif len(data) == 0:
        yield f"{name} is empty"


def _find_stream_errors(task: Task) -> Iterable[str]:
    data = task.train_data
    if is_split_stream(data):
        try:
            inspect.signature(data).bind(0, 1)
        except (TypeError, ValueError):
            yield "train_data is a function, so it must take (index, count) and return that part of the data"
    elif not isinstance(data, Iterable):
        yield f"train_data must be a dataset with len() and [i], or an IterableDataset, not {_get_type_name(data)}"
    elif isinstance(data, Iterator) and not isinstance(data, torch.utils.data.IterableDataset):
        yield (
            f"train_data is a {type(data).__name__}, which can be read only once, but a recovery must read it again. "
            "Pass an IterableDataset whose __iter__ creates it"
        )
    if task.epochs is not None and not isinstance(data, Sized):
        yield "train_data is a stream without len(), so the length of an epoch is unknown. Give steps instead of epochs"


def _find_number_errors(task: Task) -> Iterable[str]:
    if (task.steps is None) == (task.epochs is None):
        yield f"give either steps or epochs; got steps={task.steps}, epochs={task.epochs}"
    for name, minimum in (("batch_size", 1), ("steps", 1), ("epochs", 1), ("num_loader_workers", 0)):
        value = getattr(task, name)
        if value is None and name in ("steps", "epochs"):
            continue
        if not isinstance(value, int) or isinstance(value, bool) or value < minimum:
            yield f"{name} must be a whole number of at least {minimum}, got {value!r}"


def _get_type_name(value: Any) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"

"""Divides a collated batch into the inputs of the model and the targets of the loss.

A batch is a dict, or a sequence whose last item holds the targets. The signature of the model's `forward` decides
which entries the model gets and how, so that the collators of other libraries work unchanged.
"""

from __future__ import annotations

import inspect
import re
import warnings
from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Arguments, Task, get_model_loss
from disttrain_runtime.torch_compat.modules import COMPILED_MODULE

_TARGET_KEYS = ("labels", "label", "targets", "target")
_SEQUENCE_ANNOTATION = re.compile(r"(<class '|[\w.]*\.)?(list|tuple|sequence|iterable)\b", re.IGNORECASE)


class BatchFormat:
    """How the batches of one task reach its model and its loss."""

    def __init__(self, task: Task) -> None:
        parameters = _get_parameters(task.model)
        self._model_name = type(task.model).__name__
        self._model_computes_loss = task.loss is get_model_loss
        self._has_custom_collate = task.collate is not None
        self._positional = [p for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
        self._names = [p.name for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
        self._takes_any_number = any(p.kind is p.VAR_POSITIONAL for p in parameters)
        self._takes_any_name = any(p.kind is p.VAR_KEYWORD for p in parameters)
        self._num_required = sum(p.default is p.empty for p in self._positional)
        self._takes_sequence = any(_SEQUENCE_ANNOTATION.match(str(p.annotation)) for p in self._positional[:1])

    def split(self, batch: Any, samples: int) -> tuple[Any, Any]:
        """Return the inputs, in the form that `call_model` takes, and the targets.

        Args:
            batch: The result of the task's `collate`.
            samples: The number of samples in the batch.

        Raises:
            TaskError: The batch does not fit the model.
        """
        if isinstance(batch, Mapping):
            return self._split_dict(dict(batch))
        items = list(batch) if isinstance(batch, (tuple, list)) else [batch]
        if len(items) == 1 and self._model_computes_loss:
            return items[0], items[0]
        if len(items) < 2:
            raise TaskError(
                "Task: a collated batch must be a dict or a pair (inputs, targets), got "
                f"{type(batch).__name__}. Add the targets, or omit loss if the model computes it"
            )
        inputs = items[0]
        targets = items[-1]
        if len(items) == 2 and isinstance(inputs, Mapping):
            return inputs, targets
        if len(items) == 2 and self._is_argument_list(inputs, samples):
            return Arguments(inputs), targets
        # A model that computes its loss needs the targets too, and so does one that requires as many arguments.
        gets_targets = self._can_take(len(items)) and (self._model_computes_loss or self._num_required == len(items))
        arguments = items if gets_targets else items[:-1]
        if len(arguments) == 1:
            return inputs, targets
        if not self._can_take(len(arguments)):
            raise TaskError(
                f"Task: a batch has {len(arguments)} inputs before its targets, but {self._describe_forward()}. Return "
                "pairs (inputs, targets) from the dataset, with several targets in one tuple or dict"
            )
        return Arguments(arguments), targets

    def _can_take(self, count: int) -> bool:
        return self._num_required <= count and (self._takes_any_number or count <= len(self._positional))

    def _is_argument_list(self, inputs: Any, samples: int) -> bool:
        """Return whether `inputs` holds several arguments, as opposed to being one argument that is a sequence."""
        if type(inputs) not in (tuple, list) or len(inputs) < 2 or not self._can_take(len(inputs)):
            return False
        if self._num_required > 1:
            return True
        # A collate function may leave samples of different sizes in a sequence, as detection models expect them.
        is_one_per_sample = self._has_custom_collate and not all(
            not isinstance(value, Tensor) or value.shape[:1] == (samples,) for value in inputs
        )
        return not (self._takes_sequence or (is_one_per_sample and len(inputs) == samples))

    def _split_dict(self, batch: dict[Any, Any]) -> tuple[Any, Any]:
        if "label" in batch and "labels" not in batch and "labels" in self._names and "label" not in self._names:
            batch["labels"] = batch.pop("label")  # The collators of transformers do the same.
        target_key = next((key for key in _TARGET_KEYS if key in batch), None)
        inputs = {key: value for key, value in batch.items() if key in self._names or self._takes_any_name}
        others = [key for key in batch if key not in inputs and key != target_key]
        if target_key is None and len(others) == 1 and inputs and not self._model_computes_loss:
            target_key = others.pop()
        targets = batch if target_key is None else batch[target_key]
        tensors = [key for key in others if isinstance(batch[key], Tensor)]
        if not inputs and len(tensors) == 1 and self._can_take(1):
            return batch[tensors[0]], targets
        if not inputs or any(p.name not in inputs for p in self._positional[: self._num_required]):
            raise TaskError(
                f"Task: a batch has the keys {', '.join(map(str, batch))}, but {self._describe_forward()}. Rename the "
                "keys in the dataset or in collate, or return pairs (inputs, targets)"
            )
        if tensors and (target_key is not None or self._model_computes_loss):
            warnings.warn(
                f"Neither the model nor the loss gets the batch's {', '.join(map(repr, tensors))}, because "
                f"{self._describe_forward()}.",
                stacklevel=1,
            )
        if len(self._names) == len(self._positional) == 1 and not self._takes_any_name:
            return inputs[self._names[0]], targets  # The first layer of an nn.Sequential may have another name for it.
        return inputs, targets

    def _describe_forward(self) -> str:
        return f"{self._model_name}.forward takes ({', '.join(self._names)})"


def _get_parameters(model: nn.Module) -> list[inspect.Parameter]:
    """Return the parameters of the model's `forward`."""
    model = getattr(model, COMPILED_MODULE, model)  # The wrapper of torch.compile takes anything.
    try:
        return list(inspect.signature(model.forward).parameters.values())
    except ValueError:  # A TorchScript method has no signature.
        return [inspect.Parameter("input", inspect.Parameter.POSITIONAL_OR_KEYWORD)]

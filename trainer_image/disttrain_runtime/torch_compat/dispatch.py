"""Interception of the operators that a model runs."""

from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._python_dispatch import _disable_current_modes as disable_current_modes

__all__ = ["TorchDispatchMode", "disable_current_modes"]

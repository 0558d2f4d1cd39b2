"""Recognizes the exceptions that no pod or node causes, so that `escalation` does not try other ones.

Most types are not listed. OSError, ImportError and RuntimeError can come from one bad node or mount, and ValueError and
AssertionError from a NaN that a device has computed. Of those, only messages that describe the program count.
"""

from __future__ import annotations

import re

_TYPES = (
    "AttributeError", "IndexError", "KeyError", "NameError", "NotImplementedError", "RecursionError", "TypeError",
    "UnboundLocalError", "ZeroDivisionError", "IndentationError", "SyntaxError", "TabError", "bdb.BdbQuit",
)  # fmt: skip
_MESSAGES = (
    # Shapes, types and devices follow from the code and the data.
    r"RuntimeError: (\w+: )?mat1 and mat2 ",
    r"RuntimeError: The (expanded )?size of (the )?tensor ",
    r"RuntimeError: (Sizes of tensors must match|stack expects each tensor to be equal size)",
    r"RuntimeError: shape '.*' is invalid for input",
    r"RuntimeError: (Expected all tensors to be on the same device|expected scalar type )",
    r"RuntimeError: Error\(s\) in loading state_dict",
    r"ValueError: (Expected input batch_size|Target size|too many values to unpack|not enough values to unpack)",
    # Mistakes in the use of autograd and DistributedDataParallel.
    r"RuntimeError: (element \d+ of tensors does not require grad|Trying to backward through the graph a second)",
    r"RuntimeError: (one of the variables needed for gradient|Expected to have finished reduction)",
    # A dead mount has other error codes. A file that is missing at an absolute path may be on a node's own disk.
    r"RuntimeError: Parent directory .* does not exist",
    r"(FileNotFound|IsADirectory|NotADirectory)Error: \[Errno \d+\] [\w ]+: '[^/]",
)
_BUG = re.compile(rf"(torchrun's rank \d+: )?(({'|'.join(map(re.escape, _TYPES))})(:|$)|{'|'.join(_MESSAGES)})")


def is_bug(message: str) -> bool:
    """Return whether the last line of a traceback describes an error that any machine would raise."""
    return _BUG.match(message) is not None

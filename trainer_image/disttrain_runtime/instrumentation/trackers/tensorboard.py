"""Continues TensorBoard runs. A run is a directory, so the functions that make up its name repeat their earlier result.

None of them is called for a directory or a version that the user has chosen.
"""

from __future__ import annotations

import functools
from typing import Any

from disttrain_runtime.instrumentation.trackers.runs import get_history
from disttrain_runtime.rank.import_hooks import when_imported


def install() -> None:
    """Attach to torch's writer, to transformers and to Lightning when they are imported."""
    when_imported("torch.utils.tensorboard.writer", _wrap_writer)
    for name in ("transformers.training_args", "transformers.integrations.integration_utils"):  # Versions 4 and 5.
        when_imported(name, _wrap_default_logdir)
    for package in ("lightning.pytorch", "lightning.fabric", "pytorch_lightning"):
        when_imported(f"{package}.loggers.tensorboard", _wrap_logger)


def _wrap_writer(module: Any) -> None:
    original = module.SummaryWriter.__init__

    @functools.wraps(original)
    def initialize(self: Any, log_dir: Any = None, comment: str = "", *args: Any, **kwargs: Any) -> None:
        history = get_history("SummaryWriter")
        original(self, log_dir or history.find_run(comment), comment, *args, **kwargs)
        if not log_dir:
            history.add_run(comment, self.log_dir)

    module.SummaryWriter.__init__ = initialize


def _wrap_default_logdir(module: Any) -> None:
    if (original := getattr(module, "default_logdir", None)) is None:
        return

    @functools.wraps(original)
    def default_logdir() -> str:
        history = get_history(module.__name__)
        directory: str = history.find_run(None) or original()
        history.add_run(None, directory)
        return directory

    module.default_logdir = default_logdir


def _wrap_logger(module: Any) -> None:
    original = module.TensorBoardLogger._get_next_version

    @functools.wraps(original)
    def get_next_version(self: Any) -> int:
        history = get_history("TensorBoardLogger", self.root_dir, self.name)
        version = int(history.find_run(None) or original(self))
        history.add_run(None, str(version))
        return version

    module.TensorBoardLogger._get_next_version = get_next_version

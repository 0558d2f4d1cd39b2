"""Continues TensorBoard runs. A run is a directory, so the functions that make up its name repeat their earlier result.

None of them is called for a directory or a version that the user has chosen. A program may rely on a new directory
being empty, so one that holds anything of its own is not used again.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any

from disttrain_runtime.integrations.trackers.runs import get_history
from disttrain_runtime.rank.exit_state import flush_at_restart
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_WRITER = Patch(
    "{torch.utils.tensorboard.writer, tensorboardX.writer}:SummaryWriter.__init__",
    feature=Feature.TRACKERS,
    scope=Scope.PROCESS,
)
_FLUSH = Patch("tensorboardX.event_file_writer:EventFileWriter.flush", feature=Feature.TRACKERS, scope=Scope.PARENT)
_DEFAULT_LOGDIR = Patch(
    "transformers.{training_args, integrations.integration_utils}:default_logdir",
    feature=Feature.TRACKERS,
    scope=Scope.PROCESS,
    is_optional=True,
)
_NEXT_VERSION = Patch(
    "lightning.{pytorch, fabric}.loggers.tensorboard:TensorBoardLogger._get_next_version",
    feature=Feature.TRACKERS,
    scope=Scope.PROCESS,
)
_SAVE_CONFIG = Patch("lightning.pytorch.cli:SaveConfigCallback.setup", feature=Feature.TRACKERS, scope=Scope.PROCESS)


def install() -> None:
    """Attach to torch's writer, to transformers and to Lightning when they are imported."""
    when_imported("torch.utils.tensorboard.writer", _wrap_writer)
    for name in ("torch.utils.tensorboard.writer", "tensorboardX.writer"):
        when_imported(name, _register_writers)
    when_imported("tensorboardX.event_file_writer", _wrap_flush)
    for name in ("transformers.training_args", "transformers.integrations.integration_utils"):  # Versions 4 and 5.
        when_imported(name, _wrap_default_logdir)
    for package in ("lightning.pytorch", "lightning.fabric", "pytorch_lightning"):
        when_imported(f"{package}.loggers.tensorboard", _wrap_logger)
    for package in ("lightning.pytorch", "pytorch_lightning"):
        when_imported(f"{package}.cli", _wrap_config_callback)


def _can_reuse(directory: str) -> bool:
    """Return whether a directory holds only events, and the checkpoints and YAML files that Lightning writes again."""
    for parent, folders, files in os.walk(directory):
        is_foreign = any(not name.startswith("events.out.") and not name.endswith(".yaml") for name in files)
        if is_foreign or (parent != directory and not folders and not files):
            return False
        folders[:] = [name for name in folders if name != "checkpoints"]
    return True


def _wrap_writer(module: Any) -> None:
    def initialize(
        original: Handler, self: Any, log_dir: Any = None, comment: str = "", *args: Any, **kwargs: Any
    ) -> None:
        history = get_history("SummaryWriter")
        earlier = None if log_dir else history.find_run(comment)
        original(self, earlier if earlier and _can_reuse(earlier) else log_dir, comment, *args, **kwargs)
        if not log_dir:
            history.add_run(comment, self.log_dir)

    _WRITER.install(initialize, owner=module.SummaryWriter)


def _register_writers(module: Any) -> None:
    def initialize(original: Handler, self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        flush_at_restart(self)

    _WRITER.install(initialize, owner=module.SummaryWriter)


def _wrap_flush(module: Any) -> None:
    """Make tensorboardX's `flush` wait for the events in its queue, as torch's does. That of 2.6.4 does not."""

    def flush(original: Callable[[Any], None], writer: Any) -> None:
        if not writer._closed and writer._worker.is_alive():
            # When the thread has taken this empty event, it has written the earlier ones.
            writer.add_event(module.event_pb2.Event(wall_time=time.time()))  # noqa: TID251 - every event has the time
            while (events := writer._event_queue) is not None and events.qsize() and writer._worker.is_alive():
                time.sleep(0.001)
        original(writer)

    _FLUSH.install(flush, owner=module.EventFileWriter)


def _wrap_default_logdir(module: Any) -> None:
    def default_logdir(original: Handler) -> str:
        history = get_history(module.__name__)
        directory: str = history.find_run(None) or original()
        history.add_run(None, directory)
        return directory

    _DEFAULT_LOGDIR.install(default_logdir, owner=module)


def _wrap_logger(module: Any) -> None:
    def get_next_version(original: Handler, self: Any) -> int:
        history = get_history("TensorBoardLogger", self.root_dir, self.name)
        earlier = history.find_run(None)
        # Fabric's `root_dir` lacks the name, unlike the `root_dir` of Lightning's subclass.
        parent = f"{getattr(self, 'save_dir', self.root_dir)}/{self.name}"
        version = int(earlier if earlier and _can_reuse(f"{parent}/version_{earlier}") else original(self))
        history.add_run(None, str(version))
        return version

    _NEXT_VERSION.install(get_next_version, owner=module.TensorBoardLogger)


def _wrap_config_callback(module: Any) -> None:
    """Let LightningCLI replace the configuration that this job has saved. It still refuses another run's."""

    def setup(original: Handler, self: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
        if not self.already_saved and not self.overwrite and getattr(self, "save_to_log_dir", True):
            path = f"{trainer.log_dir}/{self.config_filename}"
            history = get_history("SaveConfigCallback", path)
            is_own = trainer.is_global_zero and (
                history.has_earlier_run() or not module.get_filesystem(path).isfile(path)
            )
            if is_own:
                history.add_run(None, path)
            self.overwrite = trainer.strategy.broadcast(is_own)
        original(self, trainer, *args, **kwargs)

    _SAVE_CONFIG.install(setup, owner=module.SaveConfigCallback)

"""The private names of Lightning that the integration needs. Without one of them, the script is only observed."""

from __future__ import annotations

import operator
from types import ModuleType
from typing import Any

from disttrain_runtime.integrations.requirements import Requirements, find_mismatch

_TRAINER: Requirements = {
    "_run_stage": "",
    "_run_sanity_check": "",
    "_checkpoint_connector": None,
    "_checkpoint_connector._ckpt_path": None,
    "_checkpoint_connector._loaded_checkpoint": None,
    "_checkpoint_connector._restore_modules_and_callbacks": "checkpoint_path",
    "_checkpoint_connector.dump_checkpoint": "weights_only",
    "_checkpoint_connector.restore": "checkpoint_path",
    "_checkpoint_connector.restore_datamodule": "",
    "_checkpoint_connector.restore_loops": "",
    "_checkpoint_connector.resume_start": "checkpoint_path",
    "_data_connector": None,
    "_data_connector._prepare_dataloader": "dataloader shuffle mode",
    "_logger_connector": None,
    "_logger_connector._callback_metrics": None,
    "_signal_connector": None,
    "_signal_connector.register_signal_handlers": "",
    "fit_loop.run": "",
    "fit_loop.on_run_start": "",
    "fit_loop.on_run_end": "",
    "fit_loop.setup_data": "",
    "fit_loop.epoch_progress": None,
    "fit_loop._combined_loader": None,
    "fit_loop._data_fetcher": None,
    "fit_loop._last_train_dl_reload_epoch": None,
    "fit_loop._restarting": None,
    "fit_loop.epoch_loop.advance": "data_fetcher",
    "fit_loop.epoch_loop.on_run_start": "data_fetcher",
    "fit_loop.epoch_loop.batch_progress": None,
    "fit_loop.epoch_loop.scheduler_progress": None,
    "fit_loop.epoch_loop._batches_that_stepped": None,
    "fit_loop.epoch_loop._results": None,
    "fit_loop.epoch_loop.automatic_optimization.run": "optimizer batch_idx kwargs",
    "fit_loop.epoch_loop.automatic_optimization.optim_progress": None,
    "fit_loop.epoch_loop.manual_optimization.run": "kwargs",
    "fit_loop.epoch_loop.manual_optimization.optim_step_progress": None,
    "fit_loop.epoch_loop.val_loop._combined_loader": None,
    "fit_loop.epoch_loop.val_loop._has_run": None,
    "fit_loop.epoch_loop.val_loop._last_val_dl_reload_epoch": None,
    "fit_loop.epoch_loop.val_loop.run": "",
    "fit_loop.epoch_loop.val_loop.setup_data": "",
    "strategy._lightning_optimizers": None,
}
_PACKAGE = ("loops.fetchers._DataFetcher", "loops.fit_loop._set_sampler_epoch")
"""The names that cannot be reached from a trainer before it runs."""


def find_missing_name(package: ModuleType, trainer: Any) -> str:
    """Return which name this release of Lightning lacks or has changed, or an empty string."""
    try:
        operator.attrgetter(*_PACKAGE)(package)
        return find_mismatch(trainer, _TRAINER)
    except AttributeError as error:
        return f"Lightning {package.__version__} is not supported: {error}"

"""Differentially private training.

There are two mechanisms, which `Strategy` uses through `PrivacyMechanism`:

- `dp_sgd` protects single samples. It clips with `per_sample_clipping` (Opacus) or else `sequential_clipping`, and
  needs the whole model on each rank.
- `dp_fedavg` protects all the data of a worker. It also supports sharded models.

Both record every release in the `ledger` through a `budget` before they make it. The `accountant` computes epsilon from
the ledger, with one of two `bounds`. All `sampling` and `noise` is derived from `keys` that depend on a secret and on
the model's `lineage`, so a step that is repeated after a failure reveals nothing new. Where it may give another result,
as on a GPU, it gets new noise and counts again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from disttrain_contract.strategy import WORKER, StrategyConfig

if TYPE_CHECKING:
    from disttrain_runtime.task import Task
    from disttrain_runtime.task.strategies.privacy.mechanism import PrivacyMechanism


def make_privacy(config: StrategyConfig, task: Task) -> PrivacyMechanism | None:
    """Build the mechanism that the job asks for, if any. Call this before a plan changes `task.model`.

    Raises:
        TaskError: The task cannot be trained with this mechanism.
    """
    if config.privacy is None:
        return None
    # Opacus is slow to import, and only private jobs need it.
    if config.privacy.unit == WORKER:
        from disttrain_runtime.task.strategies.privacy.dp_fedavg import DPFedAvg

        return DPFedAvg(config.privacy, task)
    from disttrain_runtime.task.strategies.privacy.dp_sgd import DPSGD

    return DPSGD(config.privacy, task)

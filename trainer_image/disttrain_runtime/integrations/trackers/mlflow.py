"""Continues MLflow runs. Every run comes from `MlflowClient.create_run`, unless the user names it by its ID.

MLflow rejects a second value for a parameter, such as a path with the time in it. In a continued run, the parameter
keeps its first value, and the new one becomes a tag.
"""

from __future__ import annotations

import inspect
import sys
from collections import deque
from contextlib import suppress
from typing import Any

from disttrain_runtime.integrations.trackers.runs import get_history
from disttrain_runtime.rank.exit_state import flush_at_restart
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

CHANGED_PREFIX = "disttrain.changed."

_parameters: dict[str, dict[str, str]] = {}
"""The parameters that each continued run had logged before."""

_RUNS = Patch(
    "mlflow.tracking.client:MlflowClient.{create_run, log_param, log_batch}",
    feature=Feature.TRACKERS,
    scope=Scope.PROCESS,
)
_WRITES = Patch(
    "mlflow.tracking.client:MlflowClient.{log_batch, log_metric}", feature=Feature.TRACKERS, scope=Scope.PARENT
)


def install() -> None:
    """Wrap the client's methods."""
    _RUNS.install(_create_run, name="create_run")
    _RUNS.install(_log_param, name="log_param")
    _RUNS.install(_log_batch, name="log_batch")
    pending = _PendingWrites()
    for name in ("log_batch", "log_metric"):
        _WRITES.install(pending.add, name=name)
    flush_at_restart(pending)


class _PendingWrites:
    """The latest asynchronous writes to a local store. Waiting for a server would delay each snapshot."""

    def __init__(self) -> None:
        self._operations: deque[Any] = deque(maxlen=1024)

    def add(self, log: Handler, client: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method that logs."""
        result = log(client, *args, **kwargs)
        if hasattr(result, "wait") and not str(client.tracking_uri).startswith(("http", "databricks")):
            self._operations.append(result)
        return result

    def flush(self) -> None:
        """Wait for the writes so far."""
        for _ in range(len(self._operations)):
            self._operations.popleft().wait()


def _create_run(original: Handler, self: Any, *args: Any, **kwargs: Any) -> Any:
    given = inspect.signature(original).bind(self, *args, **kwargs).arguments
    tags = given.get("tags") or {}
    name = given.get("run_name") or tags.get("mlflow.runName")
    history = get_history("mlflow", given.get("experiment_id"), tags.get("mlflow.parentRunId"))
    run_id = history.find_run(name)
    run = (_reopen_run(self, run_id) if run_id else None) or original(self, *args, **kwargs)
    history.add_run(name, run.info.run_id)
    return run


@guarded(Feature.TRACKERS)
def _reopen_run(client: Any, run_id: str) -> Any:
    """Return the run with the status RUNNING, or None if it no longer exists."""
    with suppress(sys.modules["mlflow.exceptions"].MlflowException):
        if client.get_run(run_id).info.lifecycle_stage == "active":
            client.update_run(run_id, status="RUNNING")
            run = client.get_run(run_id)
            _parameters[run_id] = dict(run.data.params)
            return run
    return None


def _log_param(original: Handler, self: Any, run_id: str, key: str, value: Any, *args: Any, **kwargs: Any) -> Any:
    accepted = _keep_first_value(self, run_id, key, value)
    result = original(self, run_id, key, accepted, *args, **kwargs)
    return value if result is accepted else result  # A script may use the result in place of its value.


def _log_batch(
    original: Handler, self: Any, run_id: str, metrics: Any = (), params: Any = (), *args: Any, **kwargs: Any
) -> Any:
    if run_id in _parameters:
        params = [type(p)(p.key, _keep_first_value(self, run_id, p.key, p.value)) for p in params]
    return original(self, run_id, metrics, params, *args, **kwargs)


def _keep_first_value(client: Any, run_id: str, key: str, value: Any) -> Any:
    first = _parameters.get(run_id, {}).get(key)
    if first is None or first == str(value):
        return value
    with suppress(Exception):  # The name may be too long with the prefix.
        client.set_tag(run_id, CHANGED_PREFIX + key, value)
    return first

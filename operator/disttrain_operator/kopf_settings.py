"""Configures kopf to do nothing but watch: it retries for minutes, stores no state and never writes."""

from __future__ import annotations

from typing import Any, override

import kopf

from disttrain_contract import labels

SERVER_TIMEOUT = 600
"""The seconds after which a watch is reopened, which limits the harm of a connection that hangs undetected."""
REQUEST_TIMEOUT = 60.0
CONNECT_TIMEOUT = 10.0
IDLE_TIMEOUT = 0.05
"""How long kopf retains an object's task and queue (20 KB) after its last event. Our handlers return at once."""
ERROR_BACKOFFS = (0.5, 1.0, 2.0, 4.0, 8.0, *(15.0,) * 20)
"""Five minutes of retries after error responses, including 403. The process then logs the error and exits.

Connection errors are retried forever.
"""


def build_settings() -> kopf.OperatorSettings:
    """Return the kopf settings for `handlers.watch_forever`."""
    settings = kopf.OperatorSettings()
    settings.posting.enabled = False
    settings.scanning.disabled = True
    # A lagging server fails a plain list with an HTTP status, which is retried. In a streamed list the same error is an
    # event, which terminates kopf.
    settings.watching.initial_streaming = False
    settings.watching.chunk_size = 10  # An object can be 1.5 MB of JSON, and 15 times that in memory.
    settings.watching.server_timeout = SERVER_TIMEOUT  # Must be an integer: the API server rejects 600.0.
    settings.watching.label_selectors["", "v1", "pods"] = labels.JOB
    settings.queueing.idle_timeout = IDLE_TIMEOUT
    settings.networking.request_timeout = REQUEST_TIMEOUT
    settings.networking.connect_timeout = CONNECT_TIMEOUT
    settings.networking.error_backoffs = ERROR_BACKOFFS
    settings.process.ultimate_exiting_timeout = None  # The kubelet kills a process that does not exit.
    # An invalid name that no object can have. kopf would try for minutes to remove it, without permission.
    settings.persistence.finalizer = "no finalizer"
    settings.persistence.diffbase_storage = _NoDiffBase()
    settings.persistence.progress_storage = _NoProgress()
    return settings


class _NoDiffBase(kopf.DiffBaseStorage):
    """Turns off kopf's diffs, which event handlers do not need.

    They cost three deep copies per event, or two thirds of the CPU time of a start with 3,000 objects.
    """

    @override
    def build(self, *, body: kopf.Body, extra_fields: Any = None) -> kopf.BodyEssence:
        return kopf.BodyEssence({})

    @override
    def fetch(self, *, body: kopf.Body) -> None:
        pass

    @override
    def store(self, *, body: kopf.Body, patch: kopf.Patch, essence: kopf.BodyEssence) -> None:
        pass


class _NoProgress(kopf.ProgressStorage):
    """Turns off kopf's progress storage, which event handlers do not need."""

    @override
    def fetch(self, *, key: Any, body: kopf.Body) -> None:
        pass

    @override
    def store(self, *, key: Any, record: Any, body: kopf.Body, patch: kopf.Patch) -> None:
        pass

    @override
    def purge(self, *, key: Any, body: kopf.Body, patch: kopf.Patch) -> None:
        pass

    @override
    def touch(self, *, body: kopf.Body, patch: kopf.Patch, value: str | None) -> None:
        pass

    @override
    def clear(self, *, essence: kopf.BodyEssence) -> kopf.BodyEssence:
        return essence

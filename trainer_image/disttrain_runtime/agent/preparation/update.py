"""`CodeUpdater`: gives a running pod the source, the command and the packages of a later revision.

The agent asks it before each start of its ranks. The operator forms that group only after all old ranks have exited,
so no file changes under a running program. As at the job's start, the first agent to get the lock copies the source
and installs the packages, and all others find its record.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from disttrain_contract import env, paths
from disttrain_contract.agent_protocol import Preparation, Revision, SourceVersion
from disttrain_contract.env import WorkerEnv
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from disttrain_runtime.agent.preparation.errors import PreparationError

logger = logging.getLogger(__name__)

MOUNT_POLL_SECONDS = 0.05
MOUNT_SETTLE_SECONDS = 0.5
"""The kubelet refreshes all volumes of a pod at the same time, but each on a thread of its own."""
WATCH_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Code:
    """The pod's configuration and the environment of its programs in one revision."""

    worker: WorkerEnv
    environment: Mapping[str, str]


def read_revision(file: Path) -> int:
    """Return the revision in a pod's `paths.REVISION_FILE`, or 0 if it has none."""
    try:
        return int(file.read_text())
    except (OSError, ValueError):
        return 0


class CodeUpdater:
    """Follows the revisions of one pod. Runs on the event loop.

    Args:
        code: The code with which the pod has started.
        revision_file: The pod's `paths.REVISION_FILE`.
        use_code: Makes new code the one that the agent starts.
        on_change: Called when an attribute has changed.

    Attributes:
        number: The revision whose source the pod uses.
        failure: Why the latest revision cannot be run, if it cannot.
        has_new_source: See `Report.has_new_source`.
        preparation: The activity of an update that this pod is carrying out.
    """

    def __init__(
        self, code: Code, revision_file: Path, use_code: Callable[[Code], None], on_change: Callable[[], None]
    ) -> None:
        self._code = code
        self._revision_file = revision_file
        self._use_code = use_code
        self._on_change = on_change
        self.number = 0
        self.failure: Failure | None = None
        self.preparation: Preparation | None = None
        self._task: asyncio.Task[None] | None = None
        self._attempted_incarnation = self._held_incarnation = 0
        self._hold_save: asyncio.Future[bool] | None = None
        self._mount = Path(code.environment.get(env.SOURCE_MOUNT, paths.SOURCE_MOUNT))
        self._seen_digest = code.environment.get(env.SOURCE_DIGEST, "")
        """The version of the ConfigMap that the job has run or has refused."""
        # The first report must have this, because the operator then decides with which code a resumed job starts.
        self.has_new_source = self._hash_config_map() not in ("", self._seen_digest)

    @property
    def source(self) -> SourceVersion | None:
        """The version of the source that the pod uses, or None without `spec.source`."""
        environment = self._code.environment
        if digest := environment.get(env.SOURCE_DIGEST):
            return SourceVersion(digest=digest, commit=environment.get(env.SOURCE_COMMIT, ""))
        return None

    def store_once(self, incarnation: int, save: Callable[[], Awaitable[bool]]) -> None:
        """Store the snapshot once in each hold, so that losing all pods then loses no steps. No rank may be running."""
        if incarnation != self._held_incarnation:
            self._held_incarnation = incarnation
            self._hold_save = asyncio.ensure_future(save())

    def find_prerequisite(self, revision: Revision | None, incarnation: int) -> asyncio.Task[None] | None:
        """Return a task that the ranks of this incarnation must wait for before asking again, or None."""
        if self._task is not None and not self._task.done():
            return self._task
        if revision is None or revision.number <= self.number or incarnation == self._attempted_incarnation:
            return None
        self._attempted_incarnation = incarnation
        self.has_new_source = False
        self._task = asyncio.create_task(self._update(revision))
        return self._task

    async def _update(self, revision: Revision) -> None:
        if revision.awaits_mounts:
            await self._wait_for_mounts(revision.number)
        worker = self._code.worker
        run = replace(
            worker.run, command=revision.command, args=revision.args, source=revision.source, pip=revision.pip
        )
        worker = replace(worker, run=run)
        self._seen_digest = self._hash_config_map() or self._seen_digest
        try:
            loop = asyncio.get_running_loop()

            def report(preparation: Preparation) -> None:
                loop.call_soon_threadsafe(self._report, preparation)

            variables = await asyncio.to_thread(_install, worker, self._code.environment, revision.number, report)
            self._code = Code(worker, {**self._code.environment, **variables})
            self._use_code(self._code)
        except PreparationError as error:
            self.failure = _build_failure(ExitCode.USER_ERROR, error.failure_class, str(error), error.output)
        except Exception as error:  # Whatever it is, the ranks must not start with the old code.
            message = f"cannot put the updated code on the volume: {error}"
            self.failure = _build_failure(ExitCode.STORAGE_ERROR, FailureClass.STORAGE, message, "")
        else:
            self.number, self.failure = revision.number, None
            self._seen_digest = variables.get(env.SOURCE_DIGEST, "")
            logger.info("the code of revision %d is ready", revision.number)
        self.preparation = None
        self._on_change()

    def _report(self, preparation: Preparation) -> None:
        logger.info("%s", preparation.activity)
        self.preparation = preparation
        self._on_change()

    async def _wait_for_mounts(self, number: int) -> None:
        """Wait until the kubelet has refreshed the pod's volumes since the update. Before, they have the old code."""
        logger.info("waiting for the kubelet to refresh the pod's ConfigMaps")
        while read_revision(self._revision_file) < number:
            await asyncio.sleep(MOUNT_POLL_SECONDS)
        with suppress(OSError):
            age = time.time() - self._revision_file.stat().st_mtime  # noqa: TID251 - the kubelet has read this clock
            await asyncio.sleep(min(MOUNT_SETTLE_SECONDS - age, MOUNT_SETTLE_SECONDS))

    def _hash_config_map(self) -> str:
        source = self._code.worker.run.source
        if source is None or not source.config_map:
            return ""
        from disttrain_runtime.agent.preparation.fetch import hash_config_map  # Other jobs save its imports.

        return hash_config_map(self._mount)

    async def watch_config_map(self) -> None:
        """Keep `has_new_source` up to date until cancelled. Returns at once if the source is no ConfigMap."""
        source = self._code.worker.run.source
        version, digest = None, ""
        while source is not None and source.config_map:
            await asyncio.sleep(WATCH_SECONDS)
            if self._task is not None and not self._task.done():
                continue
            if (current := (self._mount / "..data").resolve()) != version:  # The kubelet replaces this link.
                version, digest = current, self._hash_config_map()
            if (is_new := digest not in ("", self._seen_digest)) != self.has_new_source:
                self.has_new_source = is_new
                self._on_change()


def _install(
    worker: WorkerEnv, environment: Mapping[str, str], number: int, report: Callable[[Preparation], Any]
) -> dict[str, str]:
    from disttrain_runtime.agent.preparation.job import prepare_revision  # Jobs without an update save its imports.

    return prepare_revision(worker, environment, number, report)


def _build_failure(code: ExitCode, failure_class: FailureClass, message: str, output: str) -> Failure:
    return Failure(
        rank=0, local_rank=0, exit_code=int(code), failure_class=failure_class, message=message, traceback=output
    )

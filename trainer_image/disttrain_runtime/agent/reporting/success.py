"""Records in the job's storage that the ranks of this pod have finished. See `checkpoint.job_success`."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

from disttrain_contract.agent_protocol import Membership
from disttrain_contract.env import WorkerEnv
from disttrain_contract.messages import RESULT_NOT_STORED, CheckpointProblem
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.checkpoint.job_success import name_mark, write_mark

logger = logging.getLogger(__name__)

WRITE_SECONDS = 10.0
"""How long a finished pod waits for each storage, which may hang."""


async def record_success(
    worker: WorkerEnv, members: Membership, group_rank: int, problem: CheckpointProblem | None, url: str | None = None
) -> None:
    """Write this worker's mark, and copy it to `url`. A job without a volume must call this before its last upload."""
    if (job_dir := get_job_directory(worker)) is None:
        return
    if problem is not None and problem.reason == RESULT_NOT_STORED:
        return  # The job fails, and the next one must continue from its last checkpoint.
    name = name_mark(worker.job_uid, members.incarnation, group_rank, members.workers)
    await _write(partial(write_mark, Path(job_dir), name), str(job_dir))
    if url is not None:
        await _write(partial(_upload_mark, url, name), url)


async def _write(write: Callable[[], None], place: str) -> None:
    try:
        await asyncio.wait_for(asyncio.to_thread(write), WRITE_SECONDS)
    except Exception as error:  # The result is stored, so the job must not fail.
        logger.warning(
            "%s has no record that this worker has finished (%r), so a new job of this name may continue from the "
            "result. Start that job with --fresh to train again",
            place,
            error,
        )


def _upload_mark(url: str, name: str) -> None:
    from disttrain_runtime.checkpoint.remote.store import connect  # Other jobs save its imports.

    connect(url).put(name, b"")

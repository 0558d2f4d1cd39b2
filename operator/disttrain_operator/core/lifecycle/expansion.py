"""Decides when to expand a claim that was created for the job.

The StorageClass is not read, because the API server refuses the update if the class does not allow expansion.
"""

from __future__ import annotations

import math

from disttrain_operator.core.actions import Action, ExpandClaim
from disttrain_operator.core.model import ObservedJob
from disttrain_operator.core.workers import progress

_HEADROOM = 1.25
"""For the file system's own structures, logs and the final model."""


def expand_claim(observed: ObservedJob) -> list[Action]:
    """Return the action that enlarges a claim that is full, or too small for the checkpoints that the job keeps."""
    claim = observed.claim
    if claim is None or not claim.is_expandable or not claim.capacity_bytes:
        return []
    checkpoint = observed.job.status.checkpoint
    problem = progress.find_checkpoint_problem(observed)
    for_checkpoints = checkpoint.bytes * (observed.job.spec.keep + 1) if checkpoint is not None else 0
    needed = min(max(for_checkpoints, problem.needed_bytes if problem is not None else 0), observed.max_claim_bytes)
    wanted = math.ceil(needed * _HEADROOM)
    # The size at least doubles, because cloud providers limit how often a disk can be changed.
    mebibytes = min(math.ceil(max(wanted, 2 * claim.capacity_bytes) / 2**20), observed.max_claim_bytes >> 20)
    size = mebibytes << 20
    return [ExpandClaim(claim.name, size)] if min(wanted, size) > claim.capacity_bytes else []

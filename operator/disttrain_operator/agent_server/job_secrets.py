"""Derives the secret with which the ranks of a job recognize each other, and adds it to assignments.

The secret is stored nowhere and appears in no Kubernetes object. An agent gets it only over its authenticated stream,
and again with each incarnation, so the key may change between incarnations.
"""

from __future__ import annotations

import hmac
from dataclasses import replace
from functools import lru_cache

from disttrain_contract.agent_protocol import Assignment, Membership


def add_job_secret(assignment: Assignment, key: bytes) -> Assignment:
    """Return the assignment with its job's secret, if it makes the pod a member of a group or has a transfer.

    Args:
        assignment: The planner's assignment.
        key: A private key that all replicas of the operator share, so that a new leader hands out the same secrets.
    """
    if (transfer := assignment.transfer) is not None:
        assignment = replace(assignment, transfer=replace(transfer, secret=_derive_secret(assignment.job_uid, key)))
    if assignment.membership is None:
        return assignment
    return replace(assignment, membership=_add_to_membership(assignment.membership, assignment.job_uid, key))


@lru_cache(maxsize=16)  # All pods of a job then share one object.
def _add_to_membership(members: Membership, job_uid: str, key: bytes) -> Membership:
    return replace(members, secret=_derive_secret(job_uid, key))


def _derive_secret(job_uid: str, key: bytes) -> str:
    return hmac.digest(key, f"disttrain job secret {job_uid}".encode(), "sha256").hex()

"""Fencing for remote storage: decides which remote checkpoints are trusted. Does no I/O.

An object store has no locks or renames, so a process of an old incarnation cannot be prevented from writing. Its late
writes are ignored instead. Every directory name includes the token of the claimant that wrote it, and the current
claim lists the directories that were complete when it was made. A directory is trusted if it is in that list or has the
current claimant's token.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any

from disttrain_contract.formats import encode_versioned, parse_versioned
from disttrain_contract.paths import step_dir_name
from disttrain_runtime.checkpoint.fence import FenceHolder

MAX_CLAIM_BYTES = 1024 * 1024
"""The largest accepted claim. A directory name takes 30 bytes, and `keep` is at most 1000."""
_TOKEN_LENGTH = 8
"""Hex digits of the token in a directory name. Two claimants collide with a probability of 1 in 4 billion."""
_NAME_PATTERN = re.compile(r"step-(\d{8,18})-([0-9a-f]{8})(?:-([1-9]\d{0,8}))?")


@dataclass(frozen=True, slots=True)
class Claim:
    """The holder of the remote checkpoints, and the directories that it accepted from its predecessors."""

    holder: FenceHolder
    claimant: str
    accepted: tuple[str, ...]


def make_directory_name(step: int, claimant: str, revision: int = 0) -> str:
    """Return the name of the directory to which a claimant uploads a step. A higher revision replaces a lower one."""
    return f"{step_dir_name(step)}-{claimant[:_TOKEN_LENGTH]}" + (f"-{revision}" if revision else "")


def parse_revision(name: str) -> int:
    """Return the revision in a directory name, which is 0 unless the step was uploaded again with other contents."""
    match = _NAME_PATTERN.fullmatch(name)
    return int(match[3] or 0) if match else 0


def parse_step(name: str) -> int | None:
    """Return the step in a directory name, or None if the name does not denote a checkpoint."""
    match = _NAME_PATTERN.fullmatch(name)
    if match is None or name != make_directory_name(int(match[1]), match[2], parse_revision(name)):
        return None
    return int(match[1])


def select_trusted(names: Iterable[str], claim: Claim | None) -> tuple[str, ...]:
    """Return the trusted directories, newest first.

    Without a readable claim, all are trusted, because a doubtful checkpoint is better than none.
    """
    steps = {name: step for name in names if (step := parse_step(name)) is not None}
    token = claim.claimant[:_TOKEN_LENGTH] if claim is not None else ""
    trusted = [n for n in steps if claim is None or n in claim.accepted or n.split("-")[2] == token]
    return tuple(sorted(trusted, key=lambda n: (steps[n], parse_revision(n), n), reverse=True))


def encode_claim(claim: Claim) -> bytes:
    """Serialize a claim with a digest, so that damage can be detected."""
    body = asdict(claim)
    return encode_versioned(body | {"digest": _digest(body)})


def decode_claim(data: bytes) -> Claim | None:
    """Parse a claim, or return None if it is damaged."""
    try:
        body = parse_versioned(data)
        if body.pop("digest") != _digest(body):
            return None
        holder = FenceHolder(str(body["holder"]["job_uid"]), int(body["holder"]["incarnation"]))
        return Claim(holder, str(body["claimant"]), tuple(str(name) for name in body["accepted"]))
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return None


def _digest(body: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()

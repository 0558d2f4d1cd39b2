"""Makes the ranks of a new process group prove to each other that they have the job's secret.

TCPStore and gloo accept anyone who can reach them, so a stranger could take the place of a replacement and be sent the
model. Each pair of ranks therefore exchanges a challenge and its HMAC over the group's own connection, before the group
carries any state. The secret itself is never sent. This does not encrypt the connection or detect a relay between two
genuine ranks (docs/design/0050).
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Sequence
from weakref import WeakSet

import torch
import torch.distributed as dist

from disttrain_contract import env
from disttrain_runtime.errors import UnknownPeerError

MESSAGE_BYTES = 32
"""The size of a challenge, and of a response."""
_authenticated: WeakSet[dist.ProcessGroup] = WeakSet()


def authenticate_peers(group: dist.ProcessGroup | None = None) -> None:
    """Check that all other ranks have the job's secret. Collective.

    This does nothing for a group that was checked before, or outside a job, where there is no secret.

    Args:
        group: A group that supports CPU tensors, or None for the default group.

    Raises:
        UnknownPeerError: A rank has given a wrong response. The group must not be used.
    """
    secret = os.environ.get(env.JOB_SECRET)
    group = group or dist.group.WORLD
    assert group is not None
    if not secret or group.size() == 1 or group in _authenticated:
        return
    rank = group.rank()
    peers = range(group.size())
    challenge = os.urandom(MESSAGE_BYTES)  # torch's generators are seeded, and their state belongs to the script.
    challenges = _exchange([challenge for _ in peers], group)
    responses = _exchange([compute_response(secret, challenges[peer], rank, peer) for peer in peers], group)
    for peer in peers:
        if not hmac.compare_digest(responses[peer], compute_response(secret, challenge, peer, rank)):
            raise UnknownPeerError(
                f"the process that joined as rank {peer} does not have the job's secret, so it was sent no state. "
                "If this happens again, check who can reach the job's pods"
            )
    _authenticated.add(group)


def compute_response(secret: str, challenge: bytes, prover: int, verifier: int) -> bytes:
    """Return the response of rank `prover`. It names both ranks, so that it is useless for any other pair."""
    return hmac.digest(secret.encode(), f"{prover} {verifier} ".encode() + challenge, "sha256")


def _exchange(messages: Sequence[bytes], group: dist.ProcessGroup) -> list[bytes]:
    """Send one message to each rank, and return the message from each. gloo's all-to-all forwards nothing."""
    sent = bytearray(b"".join(messages))
    received = bytearray(MESSAGE_BYTES * len(messages))
    output, source = (torch.frombuffer(buffer, dtype=torch.uint8) for buffer in (received, sent))
    dist.all_to_all_single(output, source, group=group)
    return [bytes(received[start : start + MESSAGE_BYTES]) for start in range(0, len(received), MESSAGE_BYTES)]

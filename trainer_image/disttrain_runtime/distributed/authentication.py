"""Makes the ranks of a new process group prove to each other that they have the job's secret.

TCPStore and gloo accept anyone who can reach them, so a stranger could take the place of a replacement and be sent the
model. Each pair of ranks therefore exchanges the nonces and proofs of `handshake` over the group's own connection,
before the group carries any state. The higher rank has the client's role, but both proofs travel in one collective.
This does not encrypt the connection or detect a relay between two genuine ranks (docs/design/0050).
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from weakref import WeakSet

import torch
import torch.distributed as dist

from disttrain_contract import env
from disttrain_runtime.distributed.handshake import MESSAGE_BYTES, Transcript, create_nonce

_authenticated: WeakSet[dist.ProcessGroup] = WeakSet()


def authenticate_peers(group: dist.ProcessGroup | None = None) -> None:
    """Check that all other ranks have the job's secret. Collective.

    This does nothing for a group that was checked before, or outside a job, where there is no secret.

    Args:
        group: A group that supports CPU tensors, or None for the default group.

    Raises:
        UnknownPeerError: A rank has given a wrong proof. The group must not be used.
    """
    secret = os.environ.get(env.JOB_SECRET)
    group = group or dist.group.WORLD
    assert group is not None
    if not secret or group.size() == 1 or group in _authenticated:
        return
    rank = group.rank()
    peers = range(group.size())
    nonce = create_nonce()
    nonces = _exchange([nonce for _ in peers], group)
    pairs = [(max(rank, peer), min(rank, peer)) for peer in peers]
    transcripts = [Transcript(("gloo",), client, server, nonces[client], nonces[server]) for client, server in pairs]
    proofs = _exchange([transcripts[peer].compute_proof(secret, is_client=rank > peer) for peer in peers], group)
    for peer in peers:
        transcripts[peer].check_proof(secret, proofs[peer], is_client=peer > rank)
    _authenticated.add(group)


def _exchange(messages: Sequence[bytes], group: dist.ProcessGroup) -> list[bytes]:
    """Send one message to each rank, and return the message from each. gloo's all-to-all forwards nothing."""
    sent = bytearray(b"".join(messages))
    received = bytearray(MESSAGE_BYTES * len(messages))
    output, source = (torch.frombuffer(buffer, dtype=torch.uint8) for buffer in (received, sent))
    dist.all_to_all_single(output, source, group=group)
    return [bytes(received[start : start + MESSAGE_BYTES]) for start in range(0, len(received), MESSAGE_BYTES)]

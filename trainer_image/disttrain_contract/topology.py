"""Rank numbering, rendezvous ports and the torchrun-compatible environment of a rank."""

from __future__ import annotations

from disttrain_contract.agent_protocol import Membership

MASTER_PORT_BASE = 29500
"""torchrun's default port."""
PORT_SPAN = 100
"""Consecutive incarnations use different ports, so that a late rank cannot join the wrong group."""
PROBE_PORT = MASTER_PORT_BASE + PORT_SPAN
"""The port to which agents try to connect in order to test a link. Nothing listens on it."""
LIVENESS_PORT = 29947
"""The port on which an agent hears from peers that cannot reach the operator. Scripts often take those near 29500."""
HOST_PORT_BLOCKS = range(20000, 29500, PORT_SPAN)
"""The first ports of the blocks that pods with host networking reserve. They lie below node and ephemeral ports."""


def master_port(incarnation: int, block: int | None = None) -> int:
    """Return the rendezvous port of an incarnation.

    Args:
        incarnation: The number of the group.
        block: The block that the pod of rank zero has reserved, if any. Its first port is the reservation itself.
    """
    if block is not None and block in HOST_PORT_BLOCKS:
        return block + 1 + incarnation % (PORT_SPAN - 1)
    return MASTER_PORT_BASE + incarnation % PORT_SPAN


def rank_of(worker_index: int, local_rank: int, processes_per_worker: int) -> int:
    """Return the global rank. As in torchrun, the ranks of one worker are consecutive."""
    return worker_index * processes_per_worker + local_rank


def rank_env(members: Membership, worker_index: int, local_rank: int, job_uid: str) -> dict[str, str]:
    """Return the environment variables that torchrun would set for this rank."""
    local_size = members.processes_per_worker
    world_size = members.workers * local_size
    return {
        "RANK": str(rank_of(worker_index, local_rank, local_size)),
        "WORLD_SIZE": str(world_size),
        "LOCAL_RANK": str(local_rank),
        "LOCAL_WORLD_SIZE": str(local_size),
        "GROUP_RANK": str(worker_index),
        "GROUP_WORLD_SIZE": str(members.workers),
        "ROLE_RANK": str(rank_of(worker_index, local_rank, local_size)),
        "ROLE_WORLD_SIZE": str(world_size),
        "MASTER_ADDR": members.master_addr,
        "MASTER_PORT": str(members.master_port),
        "TORCHELASTIC_RESTART_COUNT": str(members.incarnation - 1),
        "TORCHELASTIC_MAX_RESTARTS": "0",  # Only the operator decides about restarts.
        "TORCHELASTIC_RUN_ID": job_uid,
    }

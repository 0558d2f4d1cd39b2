"""Tests that rank numbering and environment match those of torchrun."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract.agent_protocol import Membership
from disttrain_contract.env import RESERVED
from disttrain_contract.launchers import torchrun_env
from disttrain_contract.topology import PORT_SPAN, master_port, rank_env, rank_of


@given(st.integers(1, 9), st.integers(1, 9))
def test_ranks_are_consecutive(workers: int, local_size: int) -> None:
    assert [rank_of(w, r, local_size) for w in range(workers) for r in range(local_size)] == list(
        range(workers * local_size)
    )


def test_rank_env_matches_torchrun() -> None:
    members = Membership(
        incarnation=4, workers=3, processes_per_worker=2, master_addr="10.0.0.1", master_port=master_port(4)
    )
    env = rank_env(members, worker_index=2, local_rank=1, job_uid="u")
    assert env["RANK"] == "5" and env["WORLD_SIZE"] == "6"
    assert env["LOCAL_RANK"] == "1" and env["LOCAL_WORLD_SIZE"] == "2" and env["GROUP_RANK"] == "2"
    assert (env["MASTER_ADDR"], env["MASTER_PORT"]) == ("10.0.0.1", "29504")
    torchrun = torchrun_env(members, worker_index=2)
    assert (torchrun["PET_NNODES"], torchrun["PET_NPROC_PER_NODE"], torchrun["PET_NODE_RANK"]) == ("3", "2", "2")
    assert env["TORCHELASTIC_RESTART_COUNT"] == "3"
    assert set(env | torchrun) == RESERVED, "every reserved variable is set"


@given(st.integers(1, 10_000))
def test_consecutive_incarnations_use_different_ports(n: int) -> None:
    assert master_port(n) != master_port(n + 1)
    assert 1024 < master_port(n) < master_port(0) + PORT_SPAN

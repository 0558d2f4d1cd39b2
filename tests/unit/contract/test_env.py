"""Tests for encoding and decoding the agent's environment."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import Membership
from disttrain_contract.env import PREFIX, RESERVED, RUN, CheckpointConfig, EvaluationConfig, RunConfig, WorkerEnv
from disttrain_contract.strategy import Parallelism, Privacy, StrategyConfig
from disttrain_contract.topology import rank_env

ENV = WorkerEnv(
    job="mnist",
    job_uid="u-1",
    namespace="team",
    pod_name="mnist-0",
    pod_uid="p-1",
    pod_ip="10.0.0.7",
    node_name="node-1",
    worker_index=0,
    workers=3,
    operator_url="wss://operator.system.svc:8443",
    operator_ca="-----BEGIN CERTIFICATE-----\n…\n",
    checkpoint_mount="/checkpoints",
    run=RunConfig(
        entrypoint="digits:build",
        args=("--lr", "0.1", 'with "quotes" and spaces'),
        processes_per_worker=2,
        checkpoint=CheckpointConfig(every_seconds=1.5, keep=5),
        evaluation=EvaluationConfig(every_steps=10),
    ),
)


def test_env_round_trip() -> None:
    assert WorkerEnv.from_env(ENV.to_env()) == ENV
    script = WorkerEnv(
        **{n: getattr(ENV, n) for n in ENV.__dataclass_fields__} | {"run": RunConfig(command=("a", "b"))}
    )
    assert WorkerEnv.from_env(script.to_env()) == script


def test_error_lists_all_missing_variables() -> None:
    env = ENV.to_env()
    del env[PREFIX + "JOB"], env[RUN]
    with pytest.raises(LookupError, match="DISTTRAIN_JOB, DISTTRAIN_RUN unset"):
        WorkerEnv.from_env(env)


def test_unknown_run_key_is_rejected() -> None:
    env = ENV.to_env()
    env[RUN] = json.dumps(json.loads(env[RUN]) | {"warp": 9})
    with pytest.raises(TypeError, match="warp"):
        WorkerEnv.from_env(env)


def test_defaults_are_omitted() -> None:
    plain = replace(ENV, run=RunConfig(command=("a",)))
    assert json.loads(plain.to_env()[RUN]) == {"command": ["a"]}
    stages = StrategyConfig(parallelism=Parallelism(stages=2), privacy=Privacy(noise_multiplier=1.0, max_grad_norm=1.0))
    sharded = replace(ENV, run=RunConfig(entrypoint="a:b", strategy=stages, checkpoint=CheckpointConfig(keep=5)))
    assert json.loads(sharded.to_env()[RUN]) == {
        "entrypoint": "a:b",
        "checkpoint": {"keep": 5},
        "strategy": {"parallelism": {"stages": 2}, "privacy": {"noise_multiplier": 1.0, "max_grad_norm": 1.0}},
    }
    assert WorkerEnv.from_env(sharded.to_env()) == sharded


def test_rank_variables_are_reserved() -> None:
    members = Membership(incarnation=1, workers=2, processes_per_worker=2, master_addr="a", master_port=1)
    assert set(rank_env(members, 0, 0, "u")) <= RESERVED

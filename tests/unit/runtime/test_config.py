"""Tests reading and validating a rank's configuration, from the agent's environment or a command line."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

import pytest

from disttrain_contract import env as contract
from disttrain_contract.env import CheckpointConfig, EvaluationConfig, RunConfig
from disttrain_contract.strategy import Privacy, StrategyConfig
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig, from_command_line, from_env
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.run_record import Action, RunRecord, choose_action

RUN = RunConfig(entrypoint="digits.task:build", checkpoint=CheckpointConfig(every_steps=10))


def agent_env(**more: str) -> dict[str, str]:
    return {
        contract.RUN: json.dumps(asdict(RUN)), contract.INCARNATION: "4", contract.JOB_DIR: "/checkpoints/mnist",
        "DISTTRAIN_JOB": "mnist", "DISTTRAIN_JOB_UID": "u-1", "RANK": "2", "WORLD_SIZE": "3", "LOCAL_RANK": "0", **more,
    }  # fmt: skip


def test_config_is_read_from_agent_environment() -> None:
    config = from_env(agent_env(**{contract.REPORT_FD: "9"}))
    assert config.rank_info == RankInfo(rank=2, world_size=3)
    assert config.identity == JobIdentity(job="mnist", job_uid="u-1", incarnation=4)
    assert (config.run, config.job_dir, config.report_fd) == (RUN, Path("/checkpoints/mnist"), 9)


def test_command_line_needs_only_entrypoint() -> None:
    config = from_command_line(["--entrypoint", "digits.task:build", "--", "--epochs", "3"], {})
    assert (config.rank_info, config.job_dir, config.run.args) == (RankInfo(), None, ("--epochs", "3"))


def test_strategy_is_parsed_from_json() -> None:
    strategy_json = '{"accumulate": 2, "synchronization": {"method": "allReduce"}}'
    config = from_command_line(["--entrypoint", "a:b", "--strategy", strategy_json], {})
    assert config.run.strategy == StrategyConfig(accumulate=2)


@pytest.mark.parametrize("strategy_json", ["accumulate", '{"accumulat": 2}', "[1]", '{"synchronization": 3}'])
def test_invalid_strategy_error_has_example(strategy_json: str) -> None:
    with pytest.raises(EntrypointError, match="for example"):
        from_command_line(["--entrypoint", "a:b", "--strategy", strategy_json], {})


def test_too_many_servers_are_refused_only_at_first_start() -> None:
    strategy_json = '{"synchronization": {"method": "parameterServer", "servers": 3}}'
    arguments = ["--entrypoint", "a:b", "--strategy", strategy_json]
    with pytest.raises(EntrypointError, match="servers is larger than the world size"):
        from_command_line(arguments, {"WORLD_SIZE": "2"})
    assert from_command_line(arguments, {"WORLD_SIZE": "3"}).rank_info.world_size == 3
    assert (
        from_command_line(arguments, {"WORLD_SIZE": "2", "TORCHELASTIC_RESTART_COUNT": "1"}).rank_info.world_size == 2
    )


def test_torchrun_restarts_are_incarnations() -> None:
    env = {
        "RANK": "1",
        "WORLD_SIZE": "2",
        "LOCAL_RANK": "1",
        "TORCHELASTIC_RESTART_COUNT": "2",
        "TORCHELASTIC_RUN_ID": "r",
    }
    config = from_command_line(["--entrypoint", "a:b", "--checkpoints", "/tmp/x", "--every-steps", "5"], env)
    assert config.identity == JobIdentity(job="local", job_uid="r", incarnation=3)
    assert config.rank_info == RankInfo(rank=1, world_size=2, local_rank=1)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"rank_info": RankInfo(rank=3, world_size=3)}, "RANK=3 does not fit WORLD_SIZE=3"),
        ({"identity": JobIdentity(incarnation=0)}, "incarnation must be at least 1"),
        (
            {"run": RunConfig(entrypoint="a:b", checkpoint=CheckpointConfig(every_steps=1, every_seconds=1))},
            "exclude each other",
        ),
        (
            {"run": RunConfig(entrypoint="a:b", checkpoint=CheckpointConfig(keep=0))},
            "checkpoint.keep must be greater than 0",
        ),
        (
            {"run": RunConfig(entrypoint="a:b", evaluation=EvaluationConfig(every_steps=-1))},
            "evaluation.everySteps must be greater",
        ),
        ({"job_dir": None}, "there is no volume or checkpoint directory"),
        (
            {
                "run": RunConfig(
                    entrypoint="a:b",
                    checkpoint=CheckpointConfig(remote="s3://b"),
                    strategy=StrategyConfig(privacy=Privacy(noise_multiplier=1, max_grad_norm=1, delta=1e-5)),
                )
            },
            "must stay on the volume",
        ),
    ],
)
def test_invalid_config_is_refused(changes: dict[str, object], message: str) -> None:
    valid: dict[str, object] = {
        "rank_info": RankInfo(),
        "identity": JobIdentity(),
        "run": RUN,
        "job_dir": Path("/checkpoints/mnist"),
    }
    with pytest.raises(EntrypointError, match=message):
        WorkerConfig(**(valid | changes))  # type: ignore[arg-type]


def test_more_steps_need_resume_always() -> None:
    old = RunRecord(job_uid="a", entrypoint="task:build", args=("--steps", "6"))
    new = RunRecord(job_uid="b", entrypoint="task:build", args=("--steps", "10"))
    assert choose_action("IfUnchanged", old, new, has_checkpoints=True) is Action.REFUSE
    assert choose_action("Always", old, new, has_checkpoints=True) is Action.USE

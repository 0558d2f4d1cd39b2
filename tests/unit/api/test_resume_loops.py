"""Tests `--resume-loops`, from the option to the ranks' environment, and the advice that names it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain.cli.render import advice
from disttrain.sdk.check import check
from disttrain.sdk.job import Job
from disttrain.sdk.run.options import JobOptions, apply_options
from disttrain_contract import env
from disttrain_contract.messages import Instrumentation, RecoveryMode, Restore
from disttrain_operator.manifests.status import to_wire
from disttrain_operator.parsing.observe import parse_job
from disttrain_runtime.agent.launching.launch import build_base_environment
from support.api_objects import job
from support.snapshots import CommandJob, crashed, failed, make_pod, make_report

FRESH = Restore(step=0, source="none")


def restart_after_step_35(spec: dict[str, Any], integration: str, restore: Restore) -> tuple[str, str]:
    """Return the events and the advice of a job whose ranks have restarted."""
    attached = Instrumentation(integration=integration, recovery=RecoveryMode.RESTART)
    manifest = job(**spec)
    run = CommandJob(workers=1)
    run.job = replace(run.job, run=parse_job(manifest).run)
    run.plan(10, make_pod(0, make_report(1, instrumentation=attached, step=30, restore=FRESH)))
    run.plan(20, crashed(0, failure=replace(failed(rank=0), step=35)))
    run.plan(21, make_pod(0, make_report(2, instrumentation=attached)))
    run.plan(24, make_pod(0, make_report(2, instrumentation=attached, step=restore.step + 1, restore=restore)))
    assert run.recovery.lost_steps == 35 - restore.step
    return str([event.message for event in run.events]), str(
        advice.for_job(Job(manifest | {"status": to_wire(run.status)}))
    )


@pytest.mark.parametrize(("option", "value"), [(True, "1"), (False, None), (None, None)])
def test_option_reaches_ranks(option: bool | None, value: str | None) -> None:
    manifest = apply_options(job(), JobOptions(resume_loops=option))
    assert check(manifest) == []
    worker = env.WorkerEnv(
        job="a", job_uid="u", namespace="n", pod_name="p", pod_uid="u", pod_ip="", node_name="", worker_index=0,
        workers=1, operator_url="", run=parse_job(manifest).run,
    )  # fmt: skip
    assert build_base_environment(env.WorkerEnv.from_env(worker.to_env()), 1, {}).get(env.RESUME_LOOPS) == value


@pytest.mark.parametrize("spec", [{"instrumentation": "None"}, {"instrumentation": "Observe"}, {"entrypoint": "a:b"}])
def test_option_needs_fully_instrumented_command(spec: dict[str, Any]) -> None:
    manifest = job(**spec)
    if "entrypoint" in spec:
        del manifest["spec"]["command"]
    assert check(apply_options(manifest, JobOptions(resume_loops=False))) == []
    (error,) = check(apply_options(manifest, JobOptions(resume_loops=True)))
    assert "--resume-loops" in error.message


@pytest.mark.parametrize(
    ("spec", "integration", "is_named"),
    [
        ({}, "Script", True),
        ({"recovery": {"resumeLoops": True}}, "Script", False),
        ({"instrumentation": "Observe"}, "Script", False),
        ({}, "Loop", False),
    ],
)
def test_starting_over_names_option(spec: dict[str, Any], integration: str, is_named: bool) -> None:
    events, hints = restart_after_step_35(spec, integration, FRESH)
    assert ("--resume-loops" in events, "--resume-loops" in hints) == (is_named, is_named)


@pytest.mark.parametrize(("step", "is_named"), [(30, True), (35, False)])
def test_lost_steps_name_option(step: int, is_named: bool) -> None:
    _, hints = restart_after_step_35({}, "Script", Restore(step=step, source="script"))
    assert ("--resume-loops" in hints) == is_named

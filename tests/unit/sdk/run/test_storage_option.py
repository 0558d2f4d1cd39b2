"""Tests `run --storage`, from the options to the pods on a cluster and on this machine."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from disttrain.cli.render import advice
from disttrain.local.adapt import adapt_job
from disttrain.local.environment import WorkerEnvironment
from disttrain.sdk.check import check
from disttrain.sdk.errors import BadInput
from disttrain.sdk.installation import Installation
from disttrain.sdk.job import Job
from disttrain.sdk.run.draft import apply_default_bucket, build_manifest_offline, draft_job
from disttrain.sdk.run.options import JobOptions
from disttrain.sdk.verify.runner import apply_plan
from disttrain_contract.verification import VerificationPlan
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.parsing.observe import parse_job

RUN = JobOptions(command=("ls", "/checkpoints/a/out"), name="a", image="trainer:1", workers=2, gpus=1, directory=None)


def build_job(**options: Any) -> dict[str, Any]:
    return build_manifest_offline(replace(RUN, **{"storage": "s3://b/p", **options}), "team", print)


def test_pods_have_no_claim_and_no_affinity() -> None:
    job = parse_job(build_job(packages=("peft",)))
    pod = build_pod(job, 0, 1, AgentEndpoint(url=""))["spec"]
    assert (job.invalid, job.spec.claim, job.spec.checkpoint_settings) == (None, None, ())
    assert {"name": "checkpoints", "emptyDir": {}} in pod["volumes"] and "affinity" not in pod
    assert job.run.checkpoint.is_remote_only
    assert job.run.checkpoint.remote == "s3://b/p/team/a"


def test_checkpoint_needs_volume_or_remote() -> None:
    job = build_job()
    job["spec"]["checkpoint"] = {"keep": 2}
    assert "set volume" in check(job)[0].message


@pytest.mark.parametrize(
    "options", [{"storage": "10Gi"}, {"claim": "c"}, {"storage_size": "1Gi"}, {"remote": "s3://c"}]
)
def test_bad_options_are_refused(options: dict[str, str]) -> None:
    with pytest.raises(BadInput, match="--storage"):
        build_job(**options)


def test_default_bucket_brings_its_credentials() -> None:
    installation = Installation(
        image="", pull_policy="", pull_secrets=(), version="", operator_namespace="", operator_name="", lease_name="",
        default_storage_url="s3://all", default_storage_secret="keys", default_storage_service_account="training",
    )  # fmt: skip
    draft = draft_job(replace(RUN, keep=2), "team", None, print)
    job = apply_default_bucket(draft.job, installation)
    assert draft.has_default_storage and not check(job)
    assert job["spec"]["checkpoint"] == {"remote": "s3://all", "keep": 2}
    assert job["spec"]["envFrom"] == [{"secretRef": {"name": "keys"}}]
    assert job["spec"]["template"]["spec"] == {"serviceAccountName": "training"}
    assert not draft_job(RUN, "team", Job(build_job(storage=None)), print).has_default_storage


def test_each_local_pod_has_its_own_directory(tmp_path: Path) -> None:
    job = adapt_job(build_job(), [], tmp_path, {})
    assert job.manifest["spec"]["command"] == ["ls", "$(DISTTRAIN_JOB_DIR)/out"]
    environment = WorkerEnvironment(job=job, output_dir=tmp_path, user={})
    pod = build_pod(parse_job(job.manifest), 0, 1, AgentEndpoint(url=""))
    first, second = (environment.build(pod | {"metadata": {"name": name}})["DISTTRAIN_JOB_DIR"] for name in "xy")
    assert first != second


def test_advice_points_to_bucket(tmp_path: Path) -> None:
    assert "s3://b/p/team/a" in advice.for_local_run(Job(build_job()), tmp_path)[0]


def test_verify_is_refused() -> None:
    with pytest.raises(BadInput, match="only a bucket"):
        apply_plan(build_job(), VerificationPlan(steps=5))

"""Tests that `describe` and `follow` give advice for pods that cannot start, and none during a normal start."""

from __future__ import annotations

from support.api_objects import condition, event, job, pod
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi, until, when_watched

QUOTA = "cannot create worker 1: exceeded quota: team, requested: pods=1, used: pods={0}, limited: pods={0}"
NO_GPU = "pod mnist-0: 0/1 nodes are available: 1 Insufficient nvidia.com/gpu."


def put_gpu_job(api: FakeApi) -> None:
    api.put(JOBS, job(resources={"limits": {"nvidia.com/gpu": 1}}))
    api.status("mnist", state="Unschedulable", conditions=[condition("WorkersReady", "False", "Unschedulable", NO_GPU)])


def test_describe_quotes_scheduler_and_names_device_plugin(api: FakeApi, cli: Cli) -> None:
    put_gpu_job(api)
    done = cli("describe", "mnist")
    assert done.code == 0 and f"Waiting: Unschedulable\n{NO_GPU}\n" in done.out
    assert "if no node offers nvidia.com/gpu at all, add nodes with GPUs and install the NVIDIA device" in done.out


def test_describe_quotes_rare_cause(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job())
    message = "pod mnist-0: 0/3 nodes are available: 3 node(s) didn't match pod topology spread constraints."
    api.status(
        "mnist", state="Unschedulable", conditions=[condition("WorkersReady", "False", "Unschedulable", message)]
    )
    assert f"Waiting: Unschedulable\n{message}\n" in cli("describe", "mnist").out


def test_follow_gives_advice_once(api: FakeApi, cli: Cli) -> None:
    put_gpu_job(api)

    def finish() -> None:
        until(lambda: any(path.endswith(JOBS) and query.get("watch") for _, path, query in list(api.requests)))
        api.status("mnist", incarnation=1)
        api.status("mnist", state="Succeeded", conditions=[condition("Succeeded", "True")])

    when_watched(api, finish)
    assert cli("follow", "mnist").out.count("NVIDIA device plugin") == 1


def test_describe_explains_quota(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job())
    message = "exceeded quota: team, requested: pods=1, used: pods=2, limited: pods=2"
    api.status("mnist", state="PodRefused", conditions=[condition("WorkersReady", "False", "PodRefused", message)])
    assert "(kubectl describe resourcequota team -n ml)" in cli("describe", "mnist").out


def test_describe_explains_released_pods(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job())
    released = condition("Admitted", "False", "PodsReleased", f"the job releases its pods: {QUOTA.format(3)}")
    api.status("mnist", state="PodsReleased", conditions=[released])
    out = cli("describe", "mnist").out
    assert "Waiting: PodsReleased" in out and "ResourceQuota team is exhausted" in out


def test_quota_smaller_than_job_is_reported(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job())
    refused = condition("WorkersReady", "False", "PodRefused", QUOTA.format(2))
    api.status("mnist", state="PodRefused", conditions=[refused])
    assert "enough for only 2 of the job's 3 workers" in cli("describe", "mnist").out


def test_only_real_warnings_are_shown(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job(checkpoint={"volume": {"size": "1Gi"}}))
    api.status("mnist", state="Starting", conditions=[condition("WorkersReady", "False", "WaitingForWorkers")])
    for reason, message in (
        ("FailedScheduling", "0/1 nodes are available: pod has unbound immediate PersistentVolumeClaims."),
        ("FailedScheduling", '0/1 nodes are available: persistentvolumeclaim "mnist-checkpoints" not found.'),
        ("FailedMount", "failed to sync configmap cache: timed out waiting for the condition"),
        ("DNSConfigForming", "Nameserver limits were exceeded, some nameservers have been omitted"),
    ):
        api.put("events", event(pod("mnist", 0), reason, message, kind="Warning"))
    assert "Events" not in cli("describe", "mnist").out
    api.put("events", event(pod("mnist", 0), "FailedMount", 'volume "a" : secret "hf" not found', kind="Warning"))
    assert 'secret "hf" not found' in " ".join(cli("describe", "mnist").out.split())


def test_describe_shows_step_times(api: FakeApi, cli: Cli) -> None:
    api.put(JOBS, job())
    median = {"dataSeconds": 0, "computeSeconds": 0.25, "waitSeconds": 0.75}
    slowest = {"rank": 0, "dataSeconds": 0.75, "computeSeconds": 0.25, "waitSeconds": 0}
    api.status("mnist", state="Running", progress={"step": 20, "stepTimes": [median, slowest]})
    out = " ".join(cli("describe", "mnist").out.split())
    assert "median of all 0.0 ms (0%) 250.0 ms (25%) 750.0 ms (75%) 0 750.0 ms (75%)" in out

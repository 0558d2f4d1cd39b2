"""The preflight check passes healthy GPUs, and replaces a pod with a faulty simulated GPU or a throttled link."""

from __future__ import annotations

import os
import re
import shutil
import subprocess

import pytest

from support.cases import skip_unless_ci
from support.gpu.jobs import PROGRAMS, build_gpu_environment, parse_results, simulator_only
from support.harness.local_run import LocalRun, build_environment

pytestmark = pytest.mark.torch


def with_node_faults(env, folder, faults):
    path = f"{PROGRAMS.with_name('faulty_node')}{os.pathsep}{env['PYTHONPATH']}"
    return env | {"PYTHONPATH": path, "TEST_NODE_FOLDER": str(folder), "TEST_NODE_FAULTS": faults}


def assert_replaced(run, finding):
    status = run.wait()["status"]
    assert status["state"] == "Succeeded" and not status.get("attempts")
    assert "PreflightPassed" in [event["reason"] for event in run.events]
    events = [event for event in run.events if "preflight check failed" in event["message"]]
    assert sorted(event["reason"] for event in events) == ["Hardware", "PodsReplaced"]
    (message,) = (event["message"] for event in events if event["reason"] == "Hardware")
    assert re.match(f"the preflight check failed: pod job-1: {finding}", message)
    assert re.findall("; (pod [^;]*)", message) == ["pod job-1 is replaced"]


@pytest.fixture
def network():
    """Return the prefix of the namespaces 0 to 3 and slow, which share a bridge. The last one sends 40 Mbit/s."""
    if os.geteuid() != 0 or not shutil.which("tc"):
        skip_unless_ci("needs root and tc")
    prefix = f"preflight-{os.getpid()}"
    names = ("0", "1", "2", "3", "slow")  # Worker 3 takes the place of worker 1.
    commands = [f"ip netns add {prefix}-hub", f"ip -n {prefix}-hub link add name br0 up type bridge"]
    for number, name in enumerate(names, 1):
        commands += [
            f"ip netns add {prefix}-{name}",
            f"ip -n {prefix}-hub link add name v{number} up master br0 type veth peer name eth0 netns {prefix}-{name}",
            f"ip -n {prefix}-{name} address add 192.0.2.{number}/24 dev eth0",
            f"ip -n {prefix}-{name} link set eth0 up",
        ]
    commands.append(f"tc -n {prefix}-slow qdisc add dev eth0 root tbf rate 40mbit burst 128k latency 1s")
    try:
        for command in commands:
            subprocess.run(command.split(), check=True)
        yield prefix
    finally:
        for name in (*names, "hub"):
            subprocess.run(["ip", "netns", "delete", f"{prefix}-{name}"], check=False)


def test_healthy_gpus_pass(gpus):
    run = gpus.run("own_loop", preflight={}, snapshot_steps=1)
    reasons = {event["reason"] for event in run.events}
    assert "PreflightPassed" in reasons and not reasons & {"Hardware", "PodsReplaced"}


@simulator_only
def test_wrong_device_is_replaced(tmp_path):
    env = with_node_faults(build_gpu_environment(4), tmp_path, "wrong none")
    with LocalRun(
        tmp_path, env=env, cli=["--preflight", "--name", "job", "--workers", "2", "--", "true"], snapshot_steps=None
    ) as run:
        assert_replaced(run, "GPU 1: a matrix product had a wrong result")


@simulator_only
def test_slow_link_is_replaced(tmp_path, network):
    env = with_node_faults(build_environment({"TEST_NETWORK": network}), tmp_path, "slow-link none")
    with LocalRun(tmp_path, ["true"], env=env, workers=3, preflight={}, snapshot_steps=1) as run:
        assert_replaced(run, "the all-reduce with healthy pods took")


@simulator_only
def test_snapshot_is_kept_during_checks(gpus, tmp_path):
    env = with_node_faults(build_gpu_environment(), tmp_path, "none hang none")
    recovery = {"timeoutSeconds": 110, "hangTimeoutSeconds": 110}  # Shorter than two rounds that hang.
    with gpus.start(
        "own_loop", "ecc", env=env, preflight={"timeoutSeconds": 60}, recovery=recovery, snapshot_steps=1
    ) as run:
        assert_replaced(run, "the device check failed in 2 rounds: no result")
    assert run.status["recovery"]["last"]["source"] == "memory"
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("own_loop"))

"""Tests `Client.train`, `doctor` and the advice for pending pods with a real scheduler and real pods."""

import json
import re
from pathlib import Path

import pytest
import yaml

from disttrain.sdk import Client, JobOptions
from disttrain_contract import labels
from support.cli import CliResult, run_cli
from support.harness.cluster import Cluster, job, trainer_image

pytestmark = pytest.mark.cluster

ALARMING = re.compile(r"(?i)warn|error|failed|cannot|not connected|unschedulable|WaitingForVolume|\[[WE]\d")
STEPS = 30


def fit_line(slope: float, steps: int) -> None:
    from pathlib import Path

    import torch

    from disttrain_runtime import log_metrics

    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.4)
    ddp = torch.nn.parallel.DistributedDataParallel(model)
    for _ in range(steps):
        optimizer.zero_grad()
        loss = (ddp(torch.ones(1, 1)) - slope).square().sum()
        loss.backward()
        optimizer.step()
        log_metrics(loss=loss)
    torch.distributed.destroy_process_group()
    print(f"slope {model.weight.item():.2f}")
    Path("slope.txt").write_text(f"{model.weight.item():.2f}")


def call(cluster: Cluster, capfd: pytest.CaptureFixture[str], *args: str) -> CliResult:
    return run_cli([*args, "--kubeconfig", str(cluster.kubeconfig), "-n", cluster.namespace], capfd)


def test_function_trains_quietly(cluster: Cluster, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    client = Client(kubeconfig=cluster.kubeconfig, namespace=cluster.namespace)
    arguments, options = {"slope": 3.0, "steps": STEPS}, JobOptions(resume_loops=True)
    name = client.train(fit_line, func_args=arguments, workers=2, image=trainer_image(), options=options)
    followed = call(cluster, capfd, "follow", name)
    assert client.wait_for_job_status(name, timeout=300).succeeded
    cluster.job(name).wait_logs(1, "slope 3.00")
    assert "slope 3.00" in client.get_job_logs(name, step="node-1")
    step, loss = client.get_job_metrics(name)["loss"][-1]
    assert step == STEPS and loss < 1  # It is the mean of the last steps, and the first loss is at least 4.
    client.download(name, "slope.txt", tmp_path / "slope.txt")
    assert (tmp_path / "slope.txt").read_text() == "3.00"
    lines = [*(followed.out + followed.err).splitlines(), *client.get_job_logs(name, step=None)]
    assert not [line for line in lines if ALARMING.search(line)]
    assert not [event.message for event in client.get_job_events(name) if event.warning]


def test_advice_fits_cause(cluster: Cluster, capfd: pytest.CaptureFixture[str]) -> None:
    data = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
    cases = {
        "gpu": ({"resources": {"limits": {"nvidia.com/gpu": 1}}}, "install the NVIDIA device plugin"),
        "memory": ({"resources": {"requests": {"memory": "100Ti"}}}, "no node has enough free memory"),
        "selector": ({"nodeSelector": {"disk": "tape"}}, "do not match spec.nodeSelector (disk=tape)"),
        "claim": ({"volumes": [data]}, 'persistentvolumeclaim "data" not found'),
    }
    cluster.apply(*(job(name, command=["true"], **spec) for name, (spec, _) in cases.items()))
    for name, (_, expected) in cases.items():
        cluster.job(name).wait_state("Unschedulable")
        assert expected in call(cluster, capfd, "describe", name).out

    cluster.kubectl("create", "quota", "team", "--hard=pods=4")
    cluster.until("the quota counts", lambda: (cluster.get("resourcequota", "team") or {})["status"].get("used"))
    cluster.apply(job("quota", command=["true"]))
    cluster.job("quota").wait_state("PodRefused")
    assert "ResourceQuota team is exhausted (pods: 4 of 4 used)" in call(cluster, capfd, "describe", "quota").out
    assert call(cluster, capfd, "doctor").code == 1


def test_doctor(cluster: Cluster, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    def diagnose(user: Cluster) -> tuple[int, dict[str, str]]:
        done = call(user, capfd, "doctor", "-o", "json")
        return done.code, {finding["check"]: finding["status"] for finding in json.loads(done.out)["findings"]}

    code, statuses = diagnose(cluster)
    assert code == 0 and all(statuses[check] == "ok" for check in ("crd", "nodes", "quotas", "permissions")), statuses
    assert statuses["operator"] != "unknown" and statuses["pods"] == statuses["dns"] == "ok"

    cluster.kubectl("create", "serviceaccount", "user")
    config = yaml.safe_load(cluster.kubectl("config", "view", "--minify", "--flatten").stdout)
    config["users"][0]["user"] = {"token": cluster.kubectl("create", "token", "user").stdout.strip()}
    (tmp_path / "kubeconfig").write_text(yaml.safe_dump(config))
    user = Cluster(tmp_path / "kubeconfig", cluster.namespace)
    code, statuses = diagnose(user)
    assert (code, statuses["permissions"], statuses["crd"]) == (1, "error", "ok")

    account = f"--serviceaccount={cluster.namespace}:user"
    cluster.kubectl("create", "rolebinding", "user", "--clusterrole=disttrain-editor", account)
    cluster.until("the role applies", lambda: diagnose(user)[0] == 0)
    statuses = diagnose(user)[1]
    assert (statuses["permissions"], statuses["quotas"], statuses["nodes"]) == ("ok", "ok", "unknown")


def test_describe_shows_resource_use(cluster: Cluster, capfd: pytest.CaptureFixture[str]) -> None:
    program = "import time; data = b'x' * 2**28; print('allocated', flush=True); time.sleep(600)"
    spec = {"image": trainer_image(), "workers": 1, "command": ["python", "-c", program]}
    spec["resources"] = {"limits": {"memory": "2Gi"}}
    cluster.apply({"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": "used"}, "spec": spec})
    cluster.job("used").wait_logs(0, "] allocated")
    shown = re.search(r"used-0 +CPU [\d.]+, memory ([\d.]+) of 2 GiB", call(cluster, capfd, "describe", "used").out)
    assert shown and 0.25 <= float(shown[1]) < 1
    command = ["/disttrain/bin/python", "-m", "disttrain_runtime.agent.usage"]
    measured = cluster.kubectl("exec", "used-0", "-c", "trainer", "--", *command)
    assert not measured.stderr, "the bundle provides nvidia-ml-py"

"""Builds the inputs of one size: a project, a finished local run, and a namespace with jobs and pods."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import Any

from dev.cluster.paths import current_paths
from disttrain.local.directory import read_job
from disttrain.sdk import Client
from disttrain_contract import labels
from support.harness.apiserver import ApiServer
from support.harness.dashboard import serve_dashboard
from support.harness.local_run import build_environment

Manifest = dict[str, Any]
JOB, PENDING_JOB, NEW_JOB = "job-0", "job-1", "new"
_POD_SPEC = {"restartPolicy": "Never", "containers": [{"name": "trainer", "image": "none"}]}
_TIMEOUT_SECONDS = 900


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """The jobs in a namespace, the pods of one job, the files of a project, and the log and the model of a run."""

    jobs: int
    pods: int
    files: int
    lines: int
    megabytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Inputs:
    """What the operations work on.

    Attributes:
        folder: The working directory of the commands, with `project/`, `run/`, `job.json` and `batch.json`. The
            operations write to `scratch/`.
        dashboard: The link that the dashboard has printed.
    """

    size: Size
    folder: Path
    environment: dict[str, str]
    client: Client
    dashboard: str

    def run(self, command: str) -> str:
        """Run a shell command, and return its output."""
        done = subprocess.run(
            ["sh", "-ec", command], cwd=self.folder, env=self.environment, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, timeout=_TIMEOUT_SECONDS, check=False,
        )  # fmt: skip
        if done.returncode:
            raise SystemExit(f"`{command}` has failed in {self.folder}:\n{done.stdout[-3000:]}")
        return done.stdout

    def request(self, view: str) -> str:
        """Return the dashboard's answer to a request of its page."""
        origin, token = self.dashboard.partition("/#")[0], self.dashboard.partition("token=")[2]
        request = urllib.request.Request(f"{origin}/api/{view}", headers={"Authorization": f"Bearer {token}"})
        with urllib.request.urlopen(request, timeout=_TIMEOUT_SECONDS) as response:
            return response.read().decode()


def build_job(name: str) -> Manifest:
    """Return a DistTrainJob."""
    spec = {"image": "none", "workers": 2, "command": ["python", "train.py"]}
    return {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": name}, "spec": spec}


def _build_batch_job(name: str) -> Manifest:
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name},
        "spec": {"template": {"spec": _POD_SPEC}},
    }


def _build_pod(index: int) -> Manifest:
    metadata = {"name": f"{JOB}-{index}", "labels": {labels.JOB: JOB, labels.WORKER_INDEX: str(index)}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": _POD_SPEC}


def _write_project(folder: Path, count: int) -> None:
    """Copy source files of the standard library, which are real code that nothing was tuned on."""
    sources = sorted(Path(sysconfig.get_path("stdlib")).glob("[!st]*/*.py"))  # Without site-packages and test.
    for number, source in enumerate(islice(cycle(sources), count)):
        (directory := folder / f"package{number // 50}").mkdir(parents=True, exist_ok=True)
        shutil.copy(source, directory / f"module{number}.py")


def _fill_namespace(server: ApiServer, namespace: str, size: Size, status: Manifest) -> None:
    """Create the jobs of both kinds, and the pods of the first one. No controller acts on them."""

    def apply(items: list[Manifest], *options: str) -> None:
        for start in range(0, len(items), 200):  # One call must not reach the server's timeout.
            text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items[start : start + 200]})
            server.kubectl(
                "apply", "--server-side", "--validate=false", "-n", namespace, "-f", "-", *options, text=text
            )

    names = [f"job-{number}" for number in range(size.jobs)]
    server.kubectl("create", "serviceaccount", "default", "-n", namespace)
    apply([*map(build_job, names), *map(_build_batch_job, names), *map(_build_pod, range(size.pods))])
    apply([build_job(name) | {"status": status} for name in names if name != PENDING_JOB], "--subresource=status")


def format_local_run(size: Size, output: str) -> str:
    """Return the command that runs the script on this machine."""
    arguments = f"{size.megabytes} {size.lines} $PWD/{output}.pt"
    return f"disttrain run --local --resume-loops --output-dir {output} -- python script.py {arguments}"


@contextmanager
def prepare_inputs(server: ApiServer, namespace: str, size: Size, folder: Path) -> Iterator[Inputs]:
    """Build the inputs in a new folder and a new namespace, and start the dashboard."""
    _write_project(folder / "project", size.files)
    shutil.copy(Path(__file__).with_name("script.py"), folder)
    (folder / "job.json").write_text(json.dumps(build_job(NEW_JOB)))
    (folder / "batch.json").write_text(json.dumps(_build_batch_job(NEW_JOB)))
    kubeconfig = Path(shutil.copy(server.kubeconfig("admin"), folder))
    path = os.pathsep.join([str(Path(sys.executable).parent), str(current_paths().bin), os.environ["PATH"]])
    variables = {"KUBECONFIG": str(kubeconfig), "KUBECACHEDIR": str(folder / "cache"), "PATH": path}
    server.kubectl("create", "namespace", namespace)
    with serve_dashboard(folder, "--namespace", namespace, "--output-dir", "run", env=variables) as link:
        client = Client(kubeconfig=kubeconfig, namespace=namespace)
        inputs = Inputs(
            size=size, folder=folder, environment=build_environment(variables), client=client, dashboard=link
        )
        inputs.run(f"kubectl config set-context --current --namespace {namespace}")
        inputs.run(format_local_run(size, "run"))
        _fill_namespace(server, namespace, size, read_job(folder / "run")["status"])
        yield inputs

"""Runs the workload on disttrain: the real operator, kube-apiserver and etcd, with a real agent for each pod.

Only the kubelet is simulated (see `kubelet.py`), so a recovery takes the same path as in a cluster.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.recovery.systems.base import RANK_ENV, RANKS, Run, source_path
from benchmarks.recovery.systems.server import NAMESPACE, api_server, delete_pod, find_missing_requirement, kubelet
from support.harness.apiserver import ApiServer
from support.harness.operator_process import OperatorProcess

JOB = "bench"
STEPS = 10**6
"""Large enough that the job never finishes."""
START_SECONDS = 60


def build_task_fields(run: Run) -> dict[str, Any]:
    """Return the fields with which a job trains the workload as a `Task`."""
    return {
        "entrypoint": "benchmarks.recovery.workload:build",
        "args": [
            f"--megabytes={run.megabytes}", f"--steps={STEPS}", f"--step_log={run.step_log}",
            f"--digest_every={run.every_steps}",
        ],
        "checkpoint": {"volume": {"size": "10Gi"}, "everySteps": run.every_steps, "keep": 2},
    }  # fmt: skip


class Disttrain:
    """disttrain, optionally with standby pods."""

    def __init__(self, standby: int = 0) -> None:
        self._standby = standby
        self.name = f"disttrain, {standby} standby" if standby else "disttrain"

    def find_missing_requirement(self) -> str | None:
        return find_missing_requirement()

    @contextmanager
    def train(self, run: Run) -> Iterator[_RunningJob]:
        """Start the API server, operator, kubelet and job. All stop on exit, so they cannot disturb other systems."""
        with api_server(run) as server:
            operator = OperatorProcess(server, run.folder)
            try:
                _wait_for_leader(operator)
                with kubelet(server, run):
                    server.apply(self._job(run))
                    yield _RunningJob(server, operator)
            finally:
                operator.end()

    def _job(self, run: Run) -> dict[str, Any]:
        environment = RANK_ENV | {"PYTHONPATH": source_path()}
        spec = {
            "image": "none", "workers": RANKS, "processesPerWorker": 1, **build_task_fields(run),
            "env": [{"name": k, "value": v} for k, v in environment.items()],
            "recovery": {"budget": {"failures": 1000}},
        }  # fmt: skip
        if self._standby:
            spec["standby"] = self._standby
        meta = {"name": JOB, "namespace": NAMESPACE}
        return {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": meta, "spec": spec}


class _RunningJob:
    def __init__(self, server: ApiServer, operator: OperatorProcess) -> None:
        self._server = server
        self._operator = operator

    def delete_pod(self, rank: int, pid: int) -> None:
        """Look up the pod name in the process's environment, because a standby may have taken over the rank."""
        environment = Path(f"/proc/{pid}/environ").read_text().split("\0")
        name = next(v for v in environment if v.startswith("DISTTRAIN_POD_NAME=")).partition("=")[2]
        delete_pod(self._server, name)

    def last_recovery(self) -> Mapping[str, Any]:
        """Return the timings and the state source of the latest recovery from the job status."""
        status = self._status()
        last = status.get("recovery", {}).get("last", {})
        return {k: last.get(k) for k in ("detectSeconds", "recoverSeconds", "lostSteps", "source", "class")}

    def is_alive(self) -> bool:
        return self._operator.process.poll() is None and self._status().get("state") != "Failed"

    def _status(self) -> dict[str, Any]:
        job = json.loads(self._server.kubectl("get", "dtj", JOB, "-n", NAMESPACE, "-o", "json"))
        return dict(job.get("status") or {})


def _wait_for_leader(operator: OperatorProcess) -> None:
    end = time.monotonic() + START_SECONDS
    while not operator.is_leader:
        if time.monotonic() > end or operator.process.poll() is not None:
            raise SystemExit(f"the operator did not become the leader: {operator.log.read_text()[-2000:]}")
        time.sleep(0.2)

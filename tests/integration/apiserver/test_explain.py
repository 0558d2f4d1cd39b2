"""Tests that `explain` accepts the same files as `kubectl create`, with and without a cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.cli import run_cli
from support.harness.apiserver import ApiServer

pytestmark = pytest.mark.server


def job(spec: str = "", metadata: str = "name: a") -> str:
    head = "apiVersion: disttrain.dev/v1alpha1, kind: DistTrainJob"
    return f"# A job\n{{{head}, metadata: {{{metadata}}}, spec: {{image: a, command: [a], {spec}}}}}\n"


SPECS = (
    "", "workers: 2.0", "workers: 1e1", "workers: 0o2", "workers: 2.5", "workers: 1, workers: 2", "suspend: y",
    "args: [n]", "args: [=]", "args: [1]", "args: [08]", "args: [null]", "wrkers: null", "workers: null",
    "nodeSelector: {1: a}",
    "nodeSelector: {a: null}", "resources: {limits: {cpu: 0.5}}", "resources: {limits: {memory: 1e9}}",
    "env: [{name: A, value: a}, {name: A, value: b}]", "env: [{name: A, value: 2030-01-01}]",
    "checkpoint: {volume: {size: 1Gi, accessModes: [ReadWriteOnce, ReadWriteOnce]}}",
    "recovery: {rules: [{action: Fail, onExitCodes: [1, 1]}]}", "template: {metadata: {creationTimestamp: null}}",
)  # fmt: skip
METADATA = (
    "generateName: a-", f"generateName: {'a' * 50}", "generateName: A-", "name: a, labels: {'a b': c}",
    "name: a, labels: {a: 1}",
    "name: a, labels: {a.b/c: d}", "name: a, annotations: {a/b/c: d}", "name: a, annotations: {A.b/c: d}",
    "name: a, creationTimestamp: null", "name: a, namespace: null", "name: a, namespace: ''", "name: a, lables: {}",
)  # fmt: skip
FILES = (
    *map(job, SPECS),
    *(job(metadata=metadata) for metadata in METADATA),
    job() + "---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}",
    job() + "---\n" + job(metadata="name: b"),
    f"apiVersion: v1\nkind: List\nitems: [ {job()}]",
)


def test_explain_matches_kubectl(server: ApiServer, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "job.yaml"
    differences = []
    verdicts = set()
    for text in FILES:
        file.write_text(text)
        arguments = ("-f", str(file), "-n", "team")
        is_accepted = "created" in server.kubectl("create", "--dry-run=server", *arguments, check=False)
        verdicts.add(is_accepted)
        for mode in ("--offline", f"--kubeconfig={server.kubeconfig('admin')}"):
            done = run_cli(["explain", *arguments, mode], capfd)
            if done.code != (0 if is_accepted else 2):
                differences.append(f"{mode[:9]} {text[-110:]!r} {done.err[-100:]!r}")
    assert not differences, "\n".join(differences)
    assert verdicts == {True, False}


def test_explain_reports_missing_kueue(server: ApiServer, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "job.yaml"
    file.write_text(job("queueName: gpus"))
    done = run_cli(["explain", "-f", str(file), "-n", "team", f"--kubeconfig={server.kubeconfig('admin')}"], capfd)
    assert done.code == 0 and "the pods would wait: the cluster does not serve Kueue's API" in done.out, done

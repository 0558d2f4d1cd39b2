"""Tests of the CLI with real pods, logs and exit codes."""

from __future__ import annotations

import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from disttrain.sdk import Client
from disttrain.sdk.connection import connect
from disttrain.sdk.transport import Request
from support.harness.cluster import trainer_image

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def client(kubeconfig: Path) -> Iterator[Client]:
    """Return a client for a namespace that is created for this module and deleted afterwards."""
    name = f"cli-{uuid.uuid4().hex[:6]}"
    transport, _ = connect(kubeconfig)
    body = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}
    transport.send(Request(method="POST", path="/api/v1/namespaces", body=body))
    yield Client(kubeconfig=kubeconfig, namespace=name)
    transport.send(Request(method="DELETE", path=f"/api/v1/namespaces/{name}"))


def job(name: str, code: str, **spec: Any) -> dict[str, Any]:
    full_spec = {
        "image": trainer_image(),
        "command": ["python", "-c", code],
        "workers": 2,
        "resources": {"limits": {"memory": "256Mi"}},
        "template": {
            "spec": {
                "containers": [{"name": "trainer", "imagePullPolicy": "IfNotPresent"}],
                "terminationGracePeriodSeconds": 5,
            }
        },
        **spec,
    }
    return {
        "apiVersion": "disttrain.dev/v1alpha1",
        "kind": "DistTrainJob",
        "metadata": {"name": name},
        "spec": full_spec,
    }


def start(kubeconfig: Path, client: Client, *args: str) -> subprocess.Popen[str]:
    command = [
        sys.executable,
        "-m",
        "disttrain.cli.main",
        *args,
        "--kubeconfig",
        str(kubeconfig),
        "-n",
        client.namespace,
    ]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def finish(running: subprocess.Popen[str], text: str = "") -> tuple[int, str]:
    output, _ = running.communicate(text, timeout=200)
    return running.returncode, output


def test_failing_program_exits_1_with_traceback(kubeconfig: Path, client: Client) -> None:
    raw = job(
        "bad", "def load():\n    raise ValueError('no such sample: 42')\nload()", recovery={"budget": {"failures": 0}}
    )
    code, output = finish(start(kubeconfig, client, "submit", "-f", "-", "--follow"), yaml.safe_dump(raw))
    assert code == 1, output
    assert "ValueError: no such sample: 42" in output
    assert "logs bad" in output and "--errors" in output
    code, output = finish(start(kubeconfig, client, "logs", "bad", "--errors"))
    assert code == 0
    assert "Traceback (most recent call last):" in output
    assert "ValueError: no such sample: 42" in output


def test_stacks_and_debug_reach_a_rank_at_a_breakpoint(kubeconfig: Path, client: Client) -> None:
    code = (
        "import os, time, torch\n"
        "torch.distributed.init_process_group('gloo')\n"
        "def sleep_forever():\n    time.sleep(3600)\n"
        "answer = 6 * 7\n"
        "if os.environ['RANK'] == '1':\n    breakpoint()\n    print('continued with', answer)\n"
        "sleep_forever()"
    )
    # Without a CPU request, the commands in the pods get no time beside the other tests.
    resources = {"requests": {"cpu": "250m", "memory": "256Mi"}, "limits": {"memory": "1Gi"}}
    client.submit(job("paused", code, resources=resources))
    with closing(client._cluster.read_logs("paused", follow=True)) as lines:
        notice = next(line.text for line in lines if "waits in the debugger" in line.text)
    assert f"disttrain debug paused -n {client.namespace}" in notice

    def wait_for(expected: dict[tuple[int, ...], str]) -> None:
        deadline = time.monotonic() + 120
        while True:
            stacks = client.get_job_stacks("paused")
            if {group.ranks: group.frames[-1].function for group in stacks.groups} == expected:
                return
            assert time.monotonic() < deadline, stacks

    wait_for({(0,): "sleep_forever", (1,): "_receive"})
    status, output = finish(start(kubeconfig, client, "debug", "paused"), "answer\nanswer += 1\ncontinue\n")
    assert status == 0 and "connected to rank 1 in paused-1" in output and "(Pdb) 42\n" in output, output
    wait_for({(0, 1): "sleep_forever"})
    status, output = finish(start(kubeconfig, client, "stacks", "paused"))
    assert status == 0 and "2 ranks: 0-1" in output, output
    assert "continued with 43" in client.get_job_logs("paused", step="node-1")
    assert client.get_job("paused").status.incarnation == 1
    client.delete_job("paused")

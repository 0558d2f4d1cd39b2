"""Runs the manifests of examples/servers/README.md, with only their images and commands replaced."""

from __future__ import annotations

import pytest

from support.documentation import ROOT, read_manifests
from support.harness.cluster import WAIT_SECONDS, Cluster, python, trainer_image

pytestmark = pytest.mark.cluster

PAGE = ROOT / "examples" / "servers" / "README.md"
SERVER = """
import http.server, signal, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""
CLIENT = """
import os, sys, urllib.request
url = sys.argv[1] if sys.argv[1:] else os.environ["REWARD_URL"]
print("status", urllib.request.urlopen(url, timeout=10).status)
"""


def test_sidecar_answers_first_request(cluster: Cluster) -> None:
    manifest = read_manifests(PAGE)["DistTrainJob/with-sidecar"]
    manifest["spec"].update(image=trainer_image(), command=python(CLIENT))
    manifest["spec"]["template"]["spec"]["initContainers"][0].update(image=trainer_image(), command=python(SERVER))
    cluster.apply(manifest)
    job = cluster.job("with-sidecar")
    job.wait("Succeeded")
    assert "Traceback" not in job.wait_logs(0, "status 200")


def test_policies_admit_only_job_and_server(cluster: Cluster) -> None:
    manifests = read_manifests(PAGE)
    deployment, job = manifests["Deployment/reward"], manifests["DistTrainJob/with-service"]
    for target in (deployment["spec"]["template"]["spec"]["containers"][0], job["spec"]):
        target.update(image=trainer_image(), command=python(SERVER))
    cluster.apply(deployment, manifests["Service/reward"], job, job | {"metadata": {"name": "neighbor"}})
    cluster.kubectl("rollout", "status", "deployment/reward", timeout=WAIT_SECONDS)

    def wait_answer(expected: str, source: str, *url: str) -> None:
        def has_answer() -> bool:
            done = cluster.kubectl("exec", source, "--", *python(CLIENT), *url, check=False)
            return expected in done.stdout + done.stderr

        cluster.until(f"{source} gets {expected!r}", has_answer, every=1)

    wait_answer("status 200", "neighbor-0")
    cluster.apply(manifests["NetworkPolicy/trainers-to-reward"])
    wait_answer("timed out", "neighbor-0")
    wait_answer("status 200", "with-service-0")

    worker = "http://with-service-0.with-service:8000"
    wait_answer("timed out", "deployment/reward", worker)
    cluster.apply(manifests["NetworkPolicy/reward-to-trainers"])
    wait_answer("status 200", "deployment/reward", worker)

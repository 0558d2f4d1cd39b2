"""`pod_loss_pause`: from a force-deleted pod of the demo's job to the first new step, relative to an older commit.

The job has no standby and runs on the local two-node cluster. The two commits replace each other's Helm release,
because an operator needs the CRD of its own commit.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import yaml

from benchmarks.checkout import check_out
from benchmarks.recovery.task import BASELINE, RECOVERY_TRIALS, publish_recovery
from benchmarks.scripts.cluster import create_namespace, delete_jobs
from benchmarks.scripts.drain_pause import load_baseline_image
from benchmarks.scripts.systems import OURS
from benchmarks.startup.samples import Sample
from dev import access, install
from dev.cluster.images.build import DEMO_TARGET, image_name
from dev.demo.__main__ import JOB, render_manifest
from tests.support.harness.cluster import Cluster

SETTLE_SECONDS = 5.0
"""The time before each deletion, in which the pods start their spares."""
POLL_SECONDS = 0.1


@contextmanager
def install_baseline() -> Iterator[Path]:
    """Install the baseline's operator until the block ends, and yield its checkout."""
    with check_out(BASELINE) as checkout:
        load_baseline_image(checkout)
        upgrade = ["helm", "upgrade", install.RELEASE, f"{checkout}/helm/disttrain", f"--namespace={install.NAMESPACE}"]
        try:
            options = ["--reuse-values", f"--set-string=image.tag={BASELINE}", "--wait", "--timeout=180s"]
            access.run([*upgrade, *options], access.environment(), quiet=True)
            yield checkout
        finally:
            install.install()


def delete_pod(cluster: Cluster, pod: str) -> Sample:
    """Delete a pod, and wait as the demo does, until the status says that the job has made a new step."""
    train = cluster.job(JOB)
    incarnation = train.status["incarnation"]
    began = time.monotonic()
    cluster.kubectl("delete", "pod", pod, "--grace-period=0", "--force", "--wait=false")

    def read_recovery() -> Sample | None:
        last: Sample = train.status.get("recovery", {}).get("last", {})
        return last if "recoverSeconds" in last and last["incarnation"] >= incarnation else None

    recovery = cluster.until("the job has recovered", read_recovery, every=POLL_SECONDS)
    return {"seconds": time.monotonic() - began, "lost": recovery.get("lostSteps", 0), "source": recovery.get("source")}


def measure(cluster: Cluster, arm: str, image: str, trials: Sequence[int]) -> Iterator[Sample]:
    """Run the demo's job without an end, and delete its last pod once per trial."""
    if not trials:
        return
    job = yaml.safe_load(render_manifest(image, epochs=100_000))
    job["spec"]["recovery"] = {"budget": {"failures": 1000}}
    cluster.apply(job)
    try:
        cluster.job(JOB).wait_checkpoint(1)
        for trial in trials:
            time.sleep(SETTLE_SECONDS)
            sample = {"arm": arm, "round": trial, **delete_pod(cluster, f"{JOB}-{job['spec']['workers'] - 1}")}
            print(sample, flush=True)
            yield sample
    finally:
        delete_jobs(cluster)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=RECOVERY_TRIALS, help=f"only {RECOVERY_TRIALS} is recorded")
    trials = range(parser.parse_args().trials)
    with create_namespace("bench-pod-loss") as cluster:
        samples = list(measure(cluster, OURS, image_name(DEMO_TARGET), trials[:4]))
        with install_baseline() as checkout:
            samples += measure(cluster, BASELINE, load_baseline_image(checkout, DEMO_TARGET), trials)
        samples += measure(cluster, OURS, image_name(DEMO_TARGET), trials[4:])
    lost = sum(sample["lost"] for sample in samples if sample["arm"] == OURS)
    publish_recovery("pod_loss_pause", "<= 0.6", samples, f"Steps lost: {lost}.")


if __name__ == "__main__":
    main()

"""The entry point of `make demo`: sets up the cluster, submits the example job, watches it and prints a report.

A user who cannot start a cluster gets the same demo from `local`.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time

import yaml

from dev.access import REPOSITORY, environment, image, run
from dev.cluster.cli import find_obstacle, select_provider
from dev.cluster.images.build import DEMO_TARGET
from dev.cluster.paths import current_paths
from dev.cluster.progress import format_elapsed, print_line, step
from dev.cluster.provider import Provider
from dev.demo.local import run_local_demo
from dev.demo.report import print_report
from dev.demo.watcher import ENTRYPOINT, DemoOutcome, JobWatcher
from dev.install import install

NAMESPACE = "disttrain-demo"
JOB = "digits"
MANIFEST = "examples/digits/job.yaml"
EPOCHS = 20
"""Fewer than the example's. With much fewer, a fast machine could finish before the kubelet has killed the worker."""


def main() -> int:
    """Return 0 only if the job recovered from both faults, succeeded and reached the expected accuracy."""
    started = time.monotonic()
    obstacle = find_reason_for_local_demo()
    is_local = bool(obstacle)
    try:
        outcome = run_local_demo(MANIFEST, JOB, obstacle) if is_local else run_cluster_demo()
    except KeyboardInterrupt:
        cluster = " The cluster keeps running: `make demo` starts over, and `make cluster-down` stops it."
        print_line(f"\nInterrupted.{'' if is_local else cluster}")
        return 130
    passed = print_report(outcome, None if is_local else NAMESPACE)
    print_line(f"\nTotal time: {format_elapsed(time.monotonic() - started)}")
    return 0 if passed else 1


def find_reason_for_local_demo() -> str:
    """Return why the demo must run without a cluster, or an empty string."""
    if sys.platform != "linux" or os.environ.get("DISTTRAIN_CLUSTER"):
        return ""  # `python -m dev.cluster` explains what is missing.
    return find_obstacle(current_paths())


def select_job_target() -> str:
    """Return the build target of the job's image. An external cluster pulls the two images that its user has pushed."""
    return "trainer" if select_provider(current_paths()).provider is Provider.EXTERNAL else DEMO_TARGET


def run_cluster_demo() -> DemoOutcome:
    """Train the job on a cluster, kill one of its workers, and return what happened."""
    target = select_job_target()
    set_up_cluster(target)
    env = environment()
    submit_job(env, image(target, env))
    return watch_job(env)


def set_up_cluster(target: str) -> None:
    """Start the cluster, build and load the images and install the operator. Finished steps are skipped."""
    print_line(
        "disttrain demo: 1. start Kubernetes, 2. build images, 3. install the operator, "
        "4. train through a NaN and a kill\n"
    )
    command = [sys.executable, "-m", "dev.cluster"]
    # The cluster starts while the images are built. Its output is shown afterwards so that the two do not mix.
    with (
        tempfile.TemporaryFile("w+") as output,
        subprocess.Popen([*command, "up"], cwd=REPOSITORY, stdout=output, stderr=subprocess.STDOUT) as cluster,
    ):
        print_line("  … starting the cluster in the background")
        built = subprocess.run([*command, "image-build", "operator", target], cwd=REPOSITORY, check=False)
        with step("waiting for the cluster"):
            cluster.wait()
        output.seek(0)
        print_line("\n".join(line for line in output.read().splitlines() if not line.startswith("  …")))
    if failure := cluster.returncode or built.returncode:
        raise SystemExit(failure)
    if failure := subprocess.run([*command, "image-load"], cwd=REPOSITORY, check=False).returncode:
        raise SystemExit(failure)
    install()


def submit_job(env: dict[str, str], job_image: str) -> None:
    """Apply the example job. An earlier demo's job and volume are deleted first, or it would resume from them."""
    kubectl = ["kubectl", "--namespace", NAMESPACE]
    if subprocess.run(["kubectl", "get", "namespace", NAMESPACE], env=env, capture_output=True, check=False).returncode:
        run(["kubectl", "create", "namespace", NAMESPACE], env, quiet=True)
    run([*kubectl, "delete", "dtj", JOB, "--ignore-not-found", "--timeout=60s"], env, quiet=True)
    run([*kubectl, "delete", "pvc", f"{JOB}-checkpoints", "--ignore-not-found", "--timeout=60s"], env, quiet=True)
    print_line(f"\n$ kubectl --namespace {NAMESPACE} apply -f {MANIFEST}    # with --epochs {EPOCHS} and one NaN")
    run([*kubectl, "apply", "-f", "-"], env, text=render_manifest(job_image))


def render_manifest(job_image: str, epochs: int = EPOCHS) -> str:
    """Return the example's manifest with another image, a NaN and a shorter training."""
    job = yaml.safe_load((REPOSITORY / MANIFEST).read_text())
    job["spec"] |= {"image": job_image, "entrypoint": ENTRYPOINT}
    arguments = job["spec"]["args"]
    arguments[arguments.index("--epochs") + 1] = str(epochs)
    return yaml.safe_dump(job, sort_keys=False)


def watch_job(env: dict[str, str]) -> DemoOutcome:
    """Watch the job until it ends, and kill one worker on the way."""
    from disttrain.sdk import Client

    os.environ["KUBECONFIG"] = env["KUBECONFIG"]
    client = Client(kubeconfig=env["KUBECONFIG"], namespace=NAMESPACE)

    def kill(pod: str) -> None:
        run(["kubectl", "--namespace", NAMESPACE, "delete", "pod", pod, "--grace-period=0", "--force"], env, quiet=True)

    return JobWatcher(client, JOB, kill).run()


if __name__ == "__main__":
    sys.exit(main())

"""`drain_pause_03`: the longest time between two steps of a Trainer script while a drain moves one of two workers.

The installed operator and that of the baseline commit each watch one namespace of the local two-node cluster, and take
turns. Worker pods get the runtime from their operator's image, so both sides train in the same stock image.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from benchmarks.checkout import check_out
from benchmarks.recovery.step_log import StepRecord
from benchmarks.scripts.cluster import build_script_spec, create_namespace, delete_jobs, upload_script
from benchmarks.scripts.results import TargetResult, publish
from benchmarks.startup.samples import Sample, build_report, list_seconds
from dev import access, install
from dev.cluster import local
from dev.cluster.images import mounted, storage
from dev.cluster.images.build import DEMO_TARGET, Buildah
from dev.cluster.images.load import load
from dev.cluster.paths import current_paths
from disttrain_contract import labels
from tests.support.harness.cluster import Cluster, Job, job

OURS = "disttrain"
BASELINE = "6f03d2dd"
ROUNDS = 7
LIMIT = 1.0
STEP_LOG = "/dev/shm/steps"
STEPS_AFTER = 5
"""Steps after the recovery that still count, in case the first ones are slow."""


def load_baseline_image(checkout: Path, target: str = "operator") -> str:
    """Build one of the baseline's images on top of ours, load it into the nodes, and return its name."""
    paths = current_paths()
    buildah = Buildah(paths)
    name = f"docker.io/disttrain/{target}:{BASELINE}"
    file = Path(__file__).with_name("baseline.Dockerfile")
    options = ["--isolation=chroot", "--pull-never", f"--tag={name}", f"--file={file}", f"--target={target}"]
    if target == DEMO_TARGET and mounted.is_installed(buildah.storage):
        options.append(f"--volume={mounted.get_environment(buildah.storage)}:{mounted.PREFIX}:ro")
    with local.locked(paths), local.locked(paths, "images"):
        access.run([*buildah.argv, "build", *options, str(checkout)], access.environment(), quiet=True)
        for node in local.node_names(paths):
            load(paths, node, name, storage.read(buildah.storage, name))
    return name


@contextmanager
def install_operators() -> Iterator[dict[str, Cluster]]:
    """Yield the namespace of each version. Afterwards, the installed operator watches all namespaces again."""
    environment = access.environment()

    def run_helm(*arguments: str) -> None:
        access.run(["helm", *arguments, "--wait", "--timeout=180s"], environment, quiet=True)

    with ExitStack() as stack:
        clusters = {arm: stack.enter_context(create_namespace(f"bench-drain-{arm}")) for arm in (OURS, BASELINE)}
        watch = {arm: f"--set=watchNamespaces={{{cluster.namespace}}}" for arm, cluster in clusters.items()}
        checkout = stack.enter_context(check_out(BASELINE))
        load_baseline_image(checkout)
        namespace = f"--namespace={install.NAMESPACE}"
        stack.callback(install.install)
        run_helm("upgrade", install.RELEASE, "helm/disttrain", namespace, "--reuse-values", watch[OURS])
        stack.callback(run_helm, "uninstall", "baseline", namespace, "--ignore-not-found")
        values = ["--set=crds.enabled=false,rbac.personas.create=false", f"--set-string=image.tag={BASELINE}"]
        run_helm("upgrade", "--install", "baseline", f"{checkout}/helm/disttrain", namespace, *values, watch[BASELINE])
        for cluster in clusters.values():
            stack.callback(delete_jobs, cluster)
            upload_script(cluster)
        yield clusters


def submit_job(cluster: Cluster, name: str) -> Job:
    """Create a job with the default grace period and no standby."""
    spec = build_script_spec(name, {"STEP_LOG": STEP_LOG})
    cluster.apply(job(name, workers=2, checkpoint={"volume": {"size": "1Gi"}}, **spec))
    return cluster.job(name)


def measure_drain(cluster: Cluster, name: str) -> Sample:
    """Drain worker 1 of a new job, and read the pause and the repeated steps from the step log of worker 0."""
    train = submit_job(cluster, name)
    train.wait_checkpoint(1, timeout=240)
    node = train.pods()[f"{name}-1"]["spec"]["nodeName"]
    began = time.monotonic_ns()  # The nodes of the local cluster share this clock.
    try:
        selector = f"{labels.JOB}={name},{labels.WORKER_INDEX}=1"
        cluster.kubectl("drain", node, "--delete-emptydir-data", f"--pod-selector={selector}", timeout=180)
        cluster.until(
            "the job has recovered", lambda: "recoverSeconds" in train.status["recovery"].get("last", {}), 180
        )
    finally:
        cluster.kubectl("uncordon", node)
    recovery = train.status["recovery"]["last"]
    train.wait_step(recovery["restoredStep"] + STEPS_AFTER)
    records = [StepRecord.parse(line) for line in train.sh(0, f"cat {STEP_LOG}").splitlines()]
    if records[0].at > began:
        raise SystemExit(f"Worker 0 of {name} was replaced too, so its step log does not show the pause.")
    pairs = [(a, b) for a, b in pairwise(records) if b.at > began]
    delete_jobs(cluster)
    return {
        "seconds": max(b.at - a.at for a, b in pairs) / 1e9,
        "lost": sum(max(0, a.step + 1 - b.step) for a, b in pairs),
        "step_seconds": statistics.median(b.at - a.at for a, b in pairwise(records) if b.at <= began) / 1e9,
        "source": recovery["source"],
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"only {ROUNDS} is recorded")
    options = parser.parse_args()
    samples: list[Sample] = []
    with install_operators() as clusters:
        for index in range(options.rounds):
            for arm in (BASELINE, OURS) if index % 2 == 0 else (OURS, BASELINE):
                samples.append({"arm": arm, "round": index, **measure_drain(clusters[arm], f"job{index}")})
                print(time.strftime("%X"), samples[-1], flush=True)
    ours = statistics.median(list_seconds(samples, OURS))
    baseline = statistics.median(list_seconds(samples, BASELINE))
    lost = sum(sample["lost"] for sample in samples if sample["arm"] == OURS)
    step_seconds = statistics.median(sample["step_seconds"] for sample in samples)
    result = TargetResult(
        value=ours / baseline,
        target=f"<= {LIMIT}",
        met=ours / baseline <= LIMIT and not lost,
        ours=f"{ours:.1f} s",
        baseline=f"{baseline:.1f} s ({BASELINE})",
        n=options.rounds,
        note=f"Steps lost: {lost}. Both times include one step of {step_seconds:.2f} s.",
        command="make bench NAME=drain-pause",
    )
    report = replace(build_report(samples), label="longest time between two steps, in seconds")
    publish("drain_pause_03", samples, report, result, is_full_run=options.rounds == ROUNDS)


if __name__ == "__main__":
    main()

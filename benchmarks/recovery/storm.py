"""Check that random faults on the cluster leave the training result bit-identical.

    make bench-storm [SECONDS=600] [SEED=...]

Two jobs with the same spec run one after the other. The first suffers killed and stopped ranks, killed, evicted and
partitioned pods, killed operators and full disks. The second runs undisturbed. The exit code is 0 if the faults
continued for the full duration and all files of the two final checkpoints have equal digests. The printed seed
reproduces the sequence of faults. The results go to storm.json, .md and .png.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import subprocess
import time
from collections.abc import Iterator
from typing import Any

from benchmarks import report
from dev.access import environment, run
from dev.cluster.progress import print_line, step
from disttrain.api.status import DrillResult
from disttrain.sdk import Client, errors
from disttrain.sdk.drill.state import POD_FAULTS, DrillOptions
from disttrain_contract.drill import RANK_FAULTS, Fault

NAMESPACE = "bench-storm"
WORKERS = 3
WEIGHTS = {
    Fault.KILL_RANK: 6, Fault.STOP_RANK: 3, Fault.KILL_POD: 4, Fault.EVICT: 2, Fault.KILL_OPERATOR: 2,
    Fault.FILL_DISK: 2, Fault.PARTITION: 2,
}  # fmt: skip
PAUSES = (0.0, 0.5, 2.0, 6.0)
"""Seconds between a recovery and the next fault. Short pauses hit before spares and standbys are replaced."""
RECOVERY_TIMEOUT = 180.0
"""The benchmark fails if a recovery takes longer."""
DISK_FULL_SECONDS = 20.0
"""How long a disk stays full. Several checkpoints are due in that time."""
JOB_TIMEOUT = 3600.0
STEPS_PER_EPOCH = 15
STEPS_PER_SECOND = 40
"""Steps to train per second of faults, so that training outlasts them. Two cores ran 57 without faults, 20 with."""


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery.storm", description=__doc__)
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--steps", type=int, help=f"training steps (default: {STEPS_PER_SECOND} per second)")
    parser.add_argument("--standby", type=int, default=0)
    args = parser.parse_args()
    seed = args.seed if args.seed is not None else random.SystemRandom().randrange(1_000_000)
    steps = args.steps or round(args.seconds * STEPS_PER_SECOND)
    command = f"python -m benchmarks.recovery.storm --seed {seed} --seconds {args.seconds:g} --steps {steps}"
    print_line(f"seed {seed}: reproduce this run with `{command}`")
    env = environment()
    os.environ["KUBECONFIG"] = env["KUBECONFIG"]
    reset_namespace(env)
    client = Client.connect(kubeconfig=env["KUBECONFIG"], namespace=NAMESPACE)
    client.submit(build_job("stormy", steps, args.standby))
    with step("stormy: the first checkpoint"):  # A full disk would go unnoticed before the first checkpoint.
        client.wait("stormy", until=lambda j: j.finished or j.is_condition_true("Checkpointed"), timeout=JOB_TIMEOUT)
    start = time.monotonic()
    faults = list(inject_faults(client, random.Random(seed), args.seconds))
    lasted = time.monotonic() - start
    stormy = wait_for_success(client, "stormy")
    client.submit(build_job("quiet", steps, 0))
    quiet = wait_for_success(client, "quiet")
    results = {"seed": seed, "seconds": args.seconds, "lasted": lasted, "steps": steps, "faults": faults,
             "files": read_final_digests(env), "stormy": stormy, "quiet": quiet}  # fmt: skip
    report.write("storm", results, build_report(results))
    return print_verdict(results)


def reset_namespace(env: dict[str, str]) -> None:
    """Recreate the namespace, because a job would resume from an earlier job with the same name."""
    run(["kubectl", "delete", "namespace", NAMESPACE, "--ignore-not-found", "--timeout=180s"], env, quiet=True)
    run(["kubectl", "create", "namespace", NAMESPACE], env, quiet=True)


def build_job(name: str, steps: int, standby: int) -> dict[str, Any]:
    """Return a long digits job on a size-limited volume that can be filled safely."""
    volume = {"size": "64Mi", "storageClassName": "disttrain-sized"}
    return {
        "apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {
            "image": "docker.io/disttrain/trainer:dev", "entrypoint": "digits.task:build",
            "args": ["--epochs", str(-(-steps // STEPS_PER_EPOCH))], "workers": WORKERS, "standby": standby,
            "checkpoint": {"volume": volume, "everySteps": 50, "keep": 3},
            "recovery": {"budget": {"failures": 100, "windowSeconds": 86400}},
        },
    }  # fmt: skip


def inject_faults(client: Client, rng: random.Random, seconds: float) -> Iterator[dict[str, Any]]:
    """Inject faults for `seconds` and yield the result of each."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        drill = draw_fault(rng)
        fault, pause = drill.fault, rng.choice(PAUSES)
        with step(
            f"{fault} {'' if drill.rank is None else drill.rank}{'' if drill.worker is None else drill.worker}"
        ) as current:
            try:
                (result,) = client.drill("stormy", drill)
            except errors.DisttrainError as error:
                if (job := client.get("stormy")).finished:
                    left = end - time.monotonic()
                    print_line(f"the job ended ({job.state}) {left:.0f} s too early; increase --steps")
                    return
                current.note = f"could not be injected: {error}"
                yield {"fault": fault, "made": False, "why": str(error)}
                continue
            current.note = _describe(result)
            yield {
                "fault": fault, "made": True, "where": result.where, "step": result.step, "class": result.failure_class,
                "recovered": result.recovered, "seconds": result.recover_seconds, "source": result.source,
                "lost_steps": result.lost_steps,
            }  # fmt: skip
            if not result.recovered:
                raise SystemExit(f"the job did not recover from {fault} in {RECOVERY_TIMEOUT:g} s")
        time.sleep(pause)


def draw_fault(rng: random.Random) -> DrillOptions:
    """Draw the next fault and its target."""
    fault, target = rng.choices(list(WEIGHTS), WEIGHTS.values())[0], rng.randrange(WORKERS)
    return DrillOptions(
        fault=fault, rank=target if fault in RANK_FAULTS else None, worker=target if fault in POD_FAULTS else None,
        timeout=RECOVERY_TIMEOUT, seconds=DISK_FULL_SECONDS,
    )  # fmt: skip


def _describe(result: DrillResult) -> str:
    seconds = "" if result.recover_seconds is None else f"{result.recover_seconds:.2f} s"
    return " ".join(filter(None, (result.where, seconds, result.source or "")))


def wait_for_success(client: Client, name: str) -> dict[str, Any]:
    """Wait for the job to succeed and return its final status."""
    with step(f"{name}: finish without faults") as current:
        job = client.wait(name, until=lambda j: j.finished, timeout=JOB_TIMEOUT)
        if job is None or not job.succeeded:
            raise SystemExit(f"{name} did not succeed: {job.state if job else 'it is gone'}")
        current.note = f"step {job.status.progress.step if job.status.progress else '?'}"
    return job.status.model_dump(mode="json", by_alias=True, exclude_none=True)


DIGEST_SCRIPT = """
import json, pathlib
for job in ("stormy", "quiet"):
    found = pathlib.Path("/" + job, job, "checkpoints").glob("step-*/manifest.json")
    print(json.dumps({f["name"]: f["sha256"] for f in json.loads(max(found).read_text())["files"]}))
"""


def read_final_digests(env: dict[str, str]) -> dict[str, dict[str, str]]:
    """Return the file digests of both final checkpoints, read by a pod that mounts both volumes."""
    pod = {
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "reader", "namespace": NAMESPACE},
        "spec": {
            "restartPolicy": "Never",
            "containers": [{
                "name": "reader", "image": "docker.io/disttrain/trainer:dev",
                "command": ["python", "-c", DIGEST_SCRIPT],
                "volumeMounts": [{"name": n, "mountPath": f"/{n}", "readOnly": True} for n in ("stormy", "quiet")],
            }],
            "volumes": [
                {"name": n, "persistentVolumeClaim": {"claimName": f"{n}-checkpoints"}} for n in ("stormy", "quiet")
            ],
        },
    }  # fmt: skip
    subprocess.run(
        ["kubectl", "apply", "-f", "-"], env=env, input=json.dumps(pod), text=True, check=True, capture_output=True
    )
    kubectl = ["kubectl", "--namespace", NAMESPACE]
    subprocess.run(
        [*kubectl, "wait", "pod/reader", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=120s"],
        env=env, check=True, capture_output=True,
    )  # fmt: skip
    output = subprocess.run([*kubectl, "logs", "reader"], env=env, check=True, capture_output=True, text=True).stdout
    stormy, quiet = (json.loads(line) for line in output.splitlines())
    return {"stormy": stormy, "quiet": quiet}


def build_report(results: dict[str, Any]) -> report.Report:
    """Tabulate the recovery times by fault."""
    groups: dict[str, list[float]] = {}
    rows: list[tuple[object, ...]] = []
    for fault in sorted({str(f["fault"]) for f in results["faults"]}):
        attempts = [f for f in results["faults"] if f["fault"] == fault]
        injected = [f for f in attempts if f["made"]]
        if times := [f["seconds"] for f in injected if f["seconds"] is not None]:
            groups[fault] = times
        figures = (f"{statistics.median(times):.2f} s", f"{max(times):.2f} s") if times else ("", "")
        rows.append(
            (fault, len(injected), len(attempts) - len(injected), *figures, sum(f["lost_steps"] or 0 for f in injected))
        )
    return report.Report(
        columns=("fault", "injected", "refused", "median recovery", "longest", "steps lost"),
        rows=rows, groups=groups, label="seconds from detection to the first new step", scale="log",
    )  # fmt: skip


def print_verdict(results: dict[str, Any]) -> int:
    """Print the table and the verdict, and return the exit code."""
    print(report.table(build_report(results)))
    stormy, files = results["stormy"], results["files"]
    injected = sum(f["made"] for f in results["faults"])
    print_line(f"{injected} faults, {stormy['recovery']['count']} recoveries, goodput {stormy['goodput']['ratio']:.2f}")
    same, ran_to_end = files["stormy"] == files["quiet"], results["lasted"] >= results["seconds"]
    print_line("every file of the last checkpoint has the same digest" if same else f"THE RESULT DIFFERS: {files}")
    if not ran_to_end:
        print_line(f"the faults lasted only {results['lasted']:.0f} s")
    return 0 if same and ran_to_end else 1


if __name__ == "__main__":
    raise SystemExit(main())

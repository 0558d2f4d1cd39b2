"""Check that random faults on the cluster leave the training result bit-identical.

    make bench NAME=storm OPTIONS='--workload loop --seconds 600'

Two jobs with the same program run one after the other. The first suffers killed and stopped ranks, killed, evicted and
frozen pods, drained and disconnected nodes, killed operators, full disks and corrupt checkpoints. The workload `loop`
also gets the hangs, NaN and bad nodes of `benchmarks.faults`. The second job runs undisturbed. The exit code is 0 if
the faults continued for the full duration, the results have equal digests and the memory has not grown. The printed
seed reproduces the sequence of faults. The results go to storm.json, .md and .png, or to storm_WORKLOAD.*.

The default workload is a `Task`, whose result is every file of its last checkpoint. `ddp` and `fsdp` are an unchanged
Trainer script, and `loop` is a plain DDP loop with `resumeLoops`. A script stops soon after the last fault, and its
result is the weights on every rank. It also logs its steps, which must agree with what the status says of each failure.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import signal
import statistics
import subprocess
import time
import traceback
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from shutil import which
from typing import Any

from benchmarks import report
from benchmarks.faults import storm as loop_faults
from benchmarks.faults.injection import find_volume_path
from benchmarks.faults.jobs import POD_ENV, build_claim, build_spread, clear_node_records
from benchmarks.recovery.faults import FAULTS, RECOVERY_TIMEOUT, UNKNOWN_RECOVERY, InjectionError, inject_fault
from benchmarks.recovery.memory import MAX_GROWTH, ROLES, compare_memory, list_oldest, sample_memory
from benchmarks.recovery.status_check import find_false_statements
from benchmarks.recovery.step_log import StepLog, StepRecord
from benchmarks.scripts.cluster import LOOP_SCRIPT, build_script_spec, upload_script
from benchmarks.scripts.results import read_commit
from dev.access import environment, run
from dev.cluster.progress import print_line, step
from disttrain.sdk import errors
from disttrain.sdk.cluster import ClusterClient
from disttrain.sdk.job import Job
from disttrain_contract import labels
from disttrain_contract.paths import CHECKPOINT_MOUNT
from support.harness.cluster import Cluster

NAMESPACE = "bench-storm"
WORKERS = 3
STEPS_CLAIM = "steps"
"""The step logs have their own volume, because the faults fill the job's."""
WEIGHTS = {
    "kill-rank": 6, "stop-rank": 3, "kill-pod": 4, "evict": 2, "kill-operator": 2, "fill-disk": 0.5, "partition": 2,
    "drain": 2, "disconnect-node": 2, "corrupt-checkpoint": 1,
}  # fmt: skip
PAUSES = (0.0, 0.5, 2.0, 6.0)
"""Seconds between a recovery and the next fault. Short pauses hit before standbys are replaced."""
TRAINING_TIMEOUT = 600.0
"""The benchmark fails if training has not continued after this further time, which covers the longest back-off."""
JOB_TIMEOUT = 3600.0
STEPS_PER_EPOCH = 15
STEPS_PER_SECOND = 40
"""Steps to train per second of faults, so that training outlasts them. Two cores ran 57 without faults, 20 with."""
SCRIPT_MEGABYTES = 16
"""Shards of this state are large enough to be sent to their buddies in the background."""
LOOP_PASS_SECONDS = 0.05
"""The loop sleeps only in the storm, which shortens the undisturbed run."""
FINAL_STEPS = {"ddp": 1000, "fsdp": 150, "loop": 200}
"""Steps of a script after the last fault. They must outlast the delay of the status."""


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery.storm", description=__doc__)
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--steps", type=int, help=f"steps of the Task (default: {STEPS_PER_SECOND} per second)")
    parser.add_argument("--standby", type=int, default=0)
    parser.add_argument("--workload", choices=("task", *FINAL_STEPS), default="task")
    parser.add_argument("--faults", nargs="+", help="the first faults (default: each kind once)")
    args = parser.parse_args()
    weights = WEIGHTS | (loop_faults.WEIGHTS if args.workload == "loop" else {})
    if unknown := set(args.faults or ()) - set(weights):
        parser.error(f"This workload has no fault {unknown.pop()}. Choose from {', '.join(weights)}.")
    seed = args.seed if args.seed is not None else random.SystemRandom().randrange(1_000_000)
    steps = args.steps or round(args.seconds * STEPS_PER_SECOND)
    is_script = args.workload != "task"
    print_line(f"seed {seed}: reproduce this run by adding `--seed {seed}`")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The present fault must be reverted.
    env, commit = environment(), read_commit()
    os.environ["KUBECONFIG"] = env["KUBECONFIG"]
    reset_namespace(env)
    clear_node_records()
    client = ClusterClient(kubeconfig=env["KUBECONFIG"], namespace=NAMESPACE)
    cluster = Cluster(Path(env["KUBECONFIG"]), NAMESPACE, which("kubectl", path=env["PATH"]) or "kubectl")
    upload_script(cluster)
    cluster.apply(build_claim(STEPS_CLAIM, "64Mi"))
    client.submit(build_job("stormy", args.workload, steps, args.standby))
    with step("stormy: the first checkpoint"):
        client.wait_until(
            "stormy",
            until=lambda j: j.finished or bool(j.status.checkpoint and j.status.checkpoint.last_committed),
            timeout=JOB_TIMEOUT,
        )
    start = time.monotonic()
    faults, memory = [], []
    failures: dict[int, dict[str, Any]] = {}
    for fault in inject_faults(client, cluster, random.Random(seed), args.seconds, weights, args.faults):
        memory.append(list(sample_memory(cluster.job("stormy"))))
        faults.append(fault)
        failures |= index_failures(cluster.job("stormy").status)  # The status keeps only the latest ones.
    lasted = time.monotonic() - start
    if is_script:
        steps = cluster.job("stormy").wait_step(1) + FINAL_STEPS[args.workload]
        set_last_step(cluster, "stormy", steps)
    stormy = wait_for_success(client, "stormy")
    failures |= index_failures(stormy)
    false_statements = find_false_statements(list(failures.values()), read_step_logs(cluster)) if is_script else None
    client.submit(build_job("quiet", args.workload, steps, 0))
    if is_script:
        set_last_step(cluster, "quiet", steps)
    quiet = wait_for_success(client, "quiet")
    digests = (
        {n: read_weight_digests(cluster, n) for n in ("stormy", "quiet")} if is_script else read_final_digests(env)
    )
    results = {"seed": seed, "seconds": args.seconds, "lasted": lasted, "steps": steps, "faults": faults,
             "files": digests, "stormy": stormy, "quiet": quiet, "false_statements": false_statements,
             "kinds": list(weights), "commit": commit, "memory": compare_memory(memory),
             "oldest_processes": list_oldest(memory)}  # fmt: skip
    report.write(f"storm_{args.workload}" if is_script else "storm", results, build_report(results))
    return print_verdict(results)


def reset_namespace(env: dict[str, str]) -> None:
    """Recreate the namespace, because a job would resume from an earlier job with the same name."""
    run(["kubectl", "delete", "namespace", NAMESPACE, "--ignore-not-found", "--timeout=180s"], env, quiet=True)
    run(["kubectl", "create", "namespace", NAMESPACE], env, quiet=True)


def read_step_logs(cluster: Cluster) -> dict[int, list[StepRecord]]:
    """Return the steps of the stormy job by incarnation. The local cluster's volumes are folders of this machine."""
    folder = find_volume_path(cluster, STEPS_CLAIM)
    return {int(file.name.removeprefix("stormy-")): StepLog(file).refresh().records for file in folder.glob("stormy-*")}


def index_failures(status: dict[str, Any]) -> dict[int, dict[str, Any]]:
    """Return the failures in a status by incarnation."""
    recovery = status.get("recovery", {})
    return {each["incarnation"]: each for each in (*recovery.get("history", ()), recovery.get("last")) if each}


def build_job(name: str, workload: str, steps: int, standby: int) -> dict[str, Any]:
    """Return a long job on a size-limited volume that can be filled safely."""
    volume = {"size": "64Mi", "storageClassName": "disttrain-sized"}
    recovery: dict[str, Any] = {"budget": {"failures": 1000, "windowSeconds": 86400}}
    program: dict[str, Any]
    if workload == "task":
        program = {
            "image": "local.invalid/disttrain/trainer:dev", "entrypoint": "digits.task:build",
            "args": ["--epochs", str(-(-steps // STEPS_PER_EPOCH))],
            "checkpoint": {"volume": volume, "everySteps": 50, "keep": 3},
        }  # fmt: skip
    else:
        settings = {
            "WRAPPER": workload, "MEGABYTES": SCRIPT_MEGABYTES, "BATCH": 1, "STEP_LOG": f"/steps/{name}-{{start}}",
            "LAST_STEP_FILE": f"{CHECKPOINT_MOUNT}/{name}/last-step",
        }  # fmt: skip
        checkpoint = {"volume": volume | {"size": "256Mi"}}
        if workload == "loop":
            if name == "stormy":
                settings |= {"FAULTS": "/steps/faults", "PASS_SECONDS": LOOP_PASS_SECONDS}
            program = build_script_spec(name, settings, LOOP_SCRIPT) | {"checkpoint": checkpoint}
            program["env"] += POD_ENV
            recovery["resumeLoops"] = True
        else:
            program = build_script_spec(name, settings) | {"checkpoint": checkpoint}
        program["volumes"].append({"name": "steps", "persistentVolumeClaim": {"claimName": STEPS_CLAIM}})
        program["volumeMounts"].append({"name": "steps", "mountPath": "/steps"})
    program["template"] = {"spec": build_spread({labels.JOB: name})}
    return {
        "apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {**program, "workers": WORKERS, "standby": standby, "recovery": recovery},
    }  # fmt: skip


def set_last_step(cluster: Cluster, name: str, last_step: int) -> None:
    """Tell the script where to stop."""
    job = cluster.job(name)
    job.wait_step(1, JOB_TIMEOUT)

    def write() -> bool:
        pod = f"{name}-{job.status['members'][0]}"
        line = f"echo {last_step} > $BENCH_LAST_STEP_FILE"
        return cluster.kubectl("exec", pod, "--", "sh", "-c", line, check=False).returncode == 0

    cluster.until(f"{name} has its last step", write, TRAINING_TIMEOUT, every=1)  # The disk may still be full.


def read_weight_digests(cluster: Cluster, name: str) -> dict[str, str]:
    """Return the digest that each rank of the script has printed."""

    def read() -> dict[str, str]:
        logs = cluster.kubectl("logs", f"--selector={labels.JOB}={name}", "--tail=100", check=False).stdout
        digests = dict(re.findall(r"final (rank=\d+) digest=(\w+)", logs))
        return digests if len(digests) == WORKERS else {}

    return dict(cluster.until(f"all ranks of {name} print a digest", read, 60))


def inject_faults(
    client: ClusterClient,
    cluster: Cluster,
    rng: random.Random,
    seconds: float,
    weights: Mapping[str, float],
    first: list[str] | None,
) -> Iterator[dict[str, Any]]:
    """Inject the `first` faults and then random ones until `seconds` have passed, and yield the result of each."""
    end = time.monotonic() + seconds
    volume = find_volume_path(cluster, STEPS_CLAIM) if weights.keys() - FAULTS.keys() else None
    faults = {name: FAULTS.get(name) or partial(loop_faults.inject_until_healed, name, volume) for name in weights}
    pending = list(first or rng.sample(list(weights), len(weights)))
    while (first and pending) or time.monotonic() < end:
        clear_node_records()  # An administrator would repair a bad node. Otherwise the job would run out of nodes.
        fault = pending.pop(0) if pending else rng.choices(list(weights), list(weights.values()))[0]
        target = rng.randrange(WORKERS)
        worker = wait_for_training(client).members[target]  # A pod that has moved has a new index.
        pause = rng.choice(PAUSES)
        with step(f"{fault} {target}") as current:
            try:
                result = inject_fault(cluster.job("stormy"), fault, f"stormy-{worker}", faults)
            except (InjectionError, errors.DisttrainError) as error:
                if (job := client.get_job("stormy")).finished:
                    if job.failed:
                        raise SystemExit(f"the job has failed: {job.condition('Failed')}") from error
                    left = end - time.monotonic()
                    print_line(f"the job ended ({job.state}) {left:.0f} s too early; increase --steps")
                    return
                current.note = f"could not be injected: {error}"
                yield {"fault": fault, "made": False, "why": str(error)}
                if pending and not first:
                    pending.append(fault)
                continue
            except Exception as error:  # The run fails, but its weights are still compared.
                traceback.print_exc()
                result = UNKNOWN_RECOVERY | {"where": f"stormy-{worker}", "recovered": False, "error": str(error)[:200]}
            current.note = _describe(result)
            yield {"fault": fault, "made": True} | result
            if not result["recovered"]:
                # A script whose own save finds the disk full can crash before the status shows that, and backs off.
                current.note += " unconfirmed"
                wait_for_training(client, after_step=cluster.job("stormy").wait_step(1))
        time.sleep(pause)


def wait_for_training(client: ClusterClient, after_step: int = 0) -> Job:
    """Return the stormy job once it trains beyond a step or has succeeded. Raises SystemExit or TimedOut otherwise."""

    def is_training(job: Job) -> bool:
        is_running = job.is_condition_true("Running") and job.state != "Restarting"
        return is_running and job.status.progress is not None and job.status.progress.step > after_step

    job = client.wait_until("stormy", until=lambda j: j.finished or is_training(j), timeout=TRAINING_TIMEOUT)
    if job is None or job.failed:
        raise SystemExit(f"the job has failed: {job.condition('Failed') if job else 'it is gone'}")
    return job


def _describe(result: dict[str, Any]) -> str:
    seconds = "" if result["seconds"] is None else f"{result['seconds']:.2f} s"
    return " ".join(filter(None, (result["where"], seconds, result["source"], result["method"], result["fallback"])))


def wait_for_success(client: ClusterClient, name: str) -> dict[str, Any]:
    """Wait for the job to succeed and return its final status."""
    with step(f"{name}: finish without faults") as current:
        job = client.wait_until(name, until=lambda j: j.finished, timeout=JOB_TIMEOUT)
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
                "name": "reader", "image": "local.invalid/disttrain/trainer:dev",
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
        lost = [f["lost_steps"] for f in injected if f["lost_steps"] is not None]
        rows.append(
            (fault, len(injected), len(attempts) - len(injected), *figures, sum(lost) if lost else "not measured")
        )
    return report.Report(
        columns=("fault", "injected", "refused", "median recovery", "longest", "steps lost"),
        rows=rows, groups=groups, label="seconds from detection to the first new step", scale="log",
    )  # fmt: skip


def print_verdict(results: dict[str, Any]) -> int:
    """Print the table and the verdict, and return the exit code."""
    print(report.table(build_report(results)))
    stormy = results["stormy"]
    files = results["files"]
    injected = sum(f["made"] for f in results["faults"])
    print_line(f"{injected} faults, {stormy['recovery']['count']} recoveries, goodput {stormy['goodput']['ratio']:.2f}")
    if unconfirmed := [f["fault"] for f in results["faults"] if f["made"] and not f["recovered"]]:
        print_line(f"no recovery was seen within {RECOVERY_TIMEOUT:g} s of: {', '.join(unconfirmed)}")
    if missing := set(results["kinds"]) - {f["fault"] for f in results["faults"] if f["made"]}:
        print_line(f"never injected: {', '.join(sorted(missing))}")
    same = files["stormy"] == files["quiet"]
    ran_to_end = results["lasted"] >= results["seconds"]
    print_line("the results have the same digests" if same else f"THE RESULT DIFFERS: {files}")
    if not ran_to_end:
        print_line(f"the faults lasted only {results['lasted']:.0f} s")
    if (wrong := results["false_statements"]) is not None:
        print_line("\n".join(["THE STATUS IS WRONG:", *wrong]) if wrong else "the status agrees with the script's log")
    grown = [role for role, (early, late) in results["memory"].items() if late > MAX_GROWTH * early]
    for role, (early, late) in results["memory"].items():
        print_line(f"{role}: {early:.0f} MB at first, {late:.0f} MB at the end{', WHICH IS GROWTH' * (role in grown)}")
    if unsampled := ROLES - results["memory"].keys():
        print_line(f"the memory was never sampled for: {', '.join(sorted(unsampled))}")
    has_error = any("error" in fault for fault in results["faults"])
    return 0 if same and ran_to_end and not (wrong or grown or unsampled or has_error) else 1


if __name__ == "__main__":
    raise SystemExit(main())

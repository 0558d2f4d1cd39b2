"""Measure the learning curve and network traffic of the examples.

    python -m benchmarks.examples [digits language speech finetune_gpt2 finetune_whisper]

Run it as root from the repository root. It takes minutes and writes NAME.json and NAME.png to results/examples. Each
example runs under torchrun with the settings of its job.yaml, in a network namespace that has only a loopback
interface. The interface's byte counter therefore equals the traffic between the ranks, including headers.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from benchmarks.targets import read_version
from disttrain_contract.strategy import StrategyConfig
from disttrain_operator.parsing.observe_spec import parse_strategy

if TYPE_CHECKING:
    from disttrain_runtime.task import Task

ROOT = Path(__file__).parents[1]
OUTPUT = ROOT / "benchmarks" / "results" / "examples"
PRETRAINED = ("finetune_gpt2", "finetune_whisper")
"""These download a model. Their traffic is measured but not predicted."""
NAMES = ("digits", "language", "speech", *PRETRAINED)
LINE = re.compile(r"^step (\d+)/(\d+)  (.*)$")
NUMBER = re.compile(r"(?:^|  )(?:mean )?(\w+) (-?[\d.]+(?:e[-+]?\d+)?)(?=  |$)")


def build_command(spec: dict[str, Any]) -> list[str]:
    """Return the torchrun command that is equivalent to a job spec."""
    overrides = get_strategy_overrides(parse_strategy(spec.get("strategy", {})))
    return [
        "unshare", "--net", "--", "sh", "-c", 'ip link set lo up && exec "$@"', "sh",
        sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(spec["workers"]),
        "-m", "disttrain_runtime.worker", "--entrypoint", spec["entrypoint"], "--strategy", json.dumps(overrides),
        "--evaluate-every", str(spec["evaluation"]["everySteps"]), "--", *spec["args"],
    ]  # fmt: skip


def get_strategy_overrides(config: StrategyConfig) -> dict[str, Any]:
    """Return the strategy fields that differ from their defaults."""
    default = asdict(StrategyConfig())
    return {name: value for name, value in asdict(config).items() if value != default[name]}


def bytes_sent(pid: int) -> int:
    """Return the bytes sent so far over the loopback interface in a process's network namespace."""
    for line in Path(f"/proc/{pid}/net/dev").read_text().splitlines():
        name, _, counters = line.partition(":")
        if name.strip() == "lo":
            return int(counters.split()[8])
    raise LookupError(f"process {pid} has no loopback interface")


def read_progress(process: subprocess.Popen[str]) -> Iterator[dict[str, float]]:
    """Yield the values of each progress line, with the time and the bytes sent so far."""
    start = time.monotonic()
    assert process.stdout is not None
    for text in process.stdout:
        if result := LINE.match(text.rstrip()):
            values = {name: float(value) for name, value in NUMBER.findall(result[3].replace(" samples/s", ""))}
            seconds = round(time.monotonic() - start, 1)
            yield {"step": int(result[1]), "seconds": seconds, "bytes": bytes_sent(process.pid), **values}


def measure(name: str) -> dict[str, Any]:
    """Run one example to completion and return its results."""
    spec = yaml.safe_load((ROOT / "examples" / name / "job.yaml").read_text())["spec"]
    path = f"{ROOT}/trainer_image:{ROOT}/examples:{ROOT}/operator"
    environment = os.environ | {"PYTHONPATH": path, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    sys.path.insert(0, str(ROOT / "examples"))
    from disttrain_runtime.task.loop.entrypoint import build_task

    task = build_task(spec["entrypoint"], tuple(spec["args"]))  # This downloads what the ranks cannot.
    parameters = sum(p.numel() for p in task.model.parameters())
    formula = None if name in PRETRAINED else predict_traffic(spec, task, parameters)
    del task
    load = os.getloadavg()[0]
    with subprocess.Popen(build_command(spec), env=environment, stdout=subprocess.PIPE, text=True) as process:
        lines = list(read_progress(process))
    if process.returncode:
        raise SystemExit(f"{name} exited with code {process.returncode}")
    # The ranks may have exited by the time the last line is read.
    first = lines[0]
    last = lines[-2]
    sent = (last["bytes"] - first["bytes"]) / (last["step"] - first["step"])
    return {
        "version": read_version(),
        "workers": spec["workers"],
        "parameters": parameters,
        "bytesPerStep": round(sent),
        "formulaBytesPerStep": formula,
        "machine": f"{os.cpu_count()} cores, gloo, load {load:.0f} at the start",
        "lines": lines,
    }


def predict_traffic(spec: dict[str, Any], task: Task, parameters: int) -> int:
    """Return the bytes per step over all ranks that docs/training predicts."""
    stages = parse_strategy(spec.get("strategy", {})).parallelism.stages
    gradients = 2 * (spec["workers"] // stages - 1) * 4 * parameters
    return gradients + (2 * (stages - 1) * get_activation_bytes(task) if stages > 1 else 0)


def get_activation_bytes(task: Task) -> int:
    """Return the size in bytes of one batch's activations at the widest layer boundary."""
    import torch

    from disttrain_runtime.task.data import load_example_batch
    from disttrain_runtime.task.strategies.parallel.pipeline.layers import find_layers
    from disttrain_runtime.task.strategies.parallel.pipeline.trace import Tracer
    from disttrain_runtime.task.strategies.precision import Precision

    cpu = torch.device("cpu")
    tracer = Tracer(task.model, find_layers(task.model), Precision("fp32", cpu))
    trace = tracer.trace(load_example_batch(task, task.batch_size, cpu).inputs, training=True)
    boundaries = [trace.describe(trace.find_crossing(position)) for position in range(1, len(trace.calls))]
    return max(sum(t.numel() * t.element_size() for t in tensors) for tensors in boundaries)


def plot(name: str, result: dict[str, Any]) -> None:
    """Plot the loss and the accuracy by step."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axis = pyplot.subplots(figsize=(7, 3.6), layout="constrained")
    lines = result["lines"]
    losses = [(line["step"], line["loss"]) for line in lines if "loss" in line]
    axis.plot(*zip(*losses, strict=True), color="#4477aa", linewidth=1.2, label="training loss")
    changes: list[dict[str, float]] = []
    for line in lines:  # Each progress line repeats the latest evaluation.
        if "evalLoss" in line and (not changes or line["evalLoss"] != changes[-1]["evalLoss"]):
            changes.append(line)
    steps = [line["step"] for line in changes]
    axis.plot(steps, [line["evalLoss"] for line in changes], "o-", color="#ee6677", label="evaluation loss")
    axis.set(xlabel="step", ylabel="loss (nats)", ylim=(0, None))
    right = axis.twinx()
    right.plot(steps, [line["accuracy"] for line in changes], "s--", color="#228833", label="accuracy")
    right.set(ylabel="accuracy on evaluation data", ylim=(0, 1))
    handles = [*axis.get_lines(), *right.get_lines()]
    figure.legend(handles, [str(h.get_label()) for h in handles], loc="outside lower center", ncols=3, frameon=False)
    title = f"{name} on version {result['version']}: {result['workers']} workers, {result['machine']}"
    axis.set_title(title, fontsize=9)
    figure.savefig(OUTPUT / f"{name}.png", dpi=110)
    pyplot.close(figure)


def main() -> None:
    """Measure the given examples, or all of them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=NAMES)
    OUTPUT.mkdir(parents=True, exist_ok=True)
    for name in parser.parse_args().names:
        result = measure(name)
        last = result["lines"][-1]
        (OUTPUT / f"{name}.json").write_text(json.dumps(result, indent=1) + "\n")
        plot(name, result)
        print(
            f"{name}: {result['parameters']:,} parameters, {result['bytesPerStep']:,} bytes a step over all ranks "
            f"(formula {result['formulaBytesPerStep']}); step {last['step']:.0f} after {last['seconds']} s: "
            + ", ".join(f"{key} {last[key]:.4g}" for key in ("loss", "evalLoss", "accuracy"))
        )


if __name__ == "__main__":
    main()

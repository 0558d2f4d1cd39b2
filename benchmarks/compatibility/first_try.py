"""Run public programs under torchrun and then with `--resume-loops` and one SIGKILL, and record the outcome.

    python -m benchmarks.compatibility.first_try [--control] FOLDER...

Each folder has the program in `src/`, and the fields of `Program` in `about.json`. The result of a program's first try
is never replaced. Without folders, only the page and the targets are written.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.compatibility.__main__ import PROGRAMS, REPOSITORY
from benchmarks.compatibility.table import Result, count_cells
from benchmarks.targets import record_target

RESULTS = REPOSITORY / "benchmarks/results/first_tries.json"
REFERENCES = REPOSITORY / "benchmarks/results/reference_programs.json"
"""A hand-written summary of the page's section on the reference programs."""
PAGE = REPOSITORY / "benchmarks/compatibility/public-programs.md"
BEGIN, END = "<!-- first tries: begin -->\n", "<!-- first tries: end -->\n"
COMMAND = "python -m benchmarks.compatibility.first_try"
EXACT, DIFFERENT = "Exact", "Other weights"


@dataclass(frozen=True)
class Program:
    """A public program, and how to run it.

    Attributes:
        name: The repository.
        version: The repository's commit.
        batch: The number of the program's batch.
        changes: How it differs from the published program, apart from its size and data.
        command: The script and its arguments.
        weights: A glob pattern for the program's checkpoints. All their tensors are compared.
        kill: The optimizer step after which the last rank is killed.
        ranks: The number of ranks.
        needs_seed: Whether the program sets no seed, so that both runs get one from outside.
    """

    name: str
    version: str
    batch: int
    changes: str
    command: str
    weights: str
    kill: int
    ranks: int = 1
    needs_seed: bool = False


def run_program(program: Program, folder: Path, launcher: list[str], kill: int) -> int:
    """Run a new copy of the program in `folder`, which is beside `src/`, and return the exit code."""
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(folder.parent / "src", folder / "src", ignore=shutil.ignore_patterns(".git"))
    command = shlex.split(program.command)
    script = folder / "src" / command[0]
    script.write_text(re.sub(r"(?m)^import ", "import first_try_probe\nimport ", script.read_text(), count=1))
    (folder / "steps").touch()
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(Path(__file__).with_name("probe")), os.environ.get("PYTHONPATH", "")]),
        "FIRST_TRY_COUNTER": str(folder / "steps"),
        "FIRST_TRY_KILL": str(kill),
        "FIRST_TRY_SEED": "1" if program.needs_seed else "",
    }
    with (folder / "stdout").open("w") as stdout, (folder / "stderr").open("w") as stderr:
        arguments = [sys.executable, "-m", *launcher, *command]
        return subprocess.call(arguments, cwd=folder / "src", env=environment, stdout=stdout, stderr=stderr)


def run_control(program: Program, folder: Path) -> None:
    """Run the program under torchrun, without a fault."""
    launcher = ["torch.distributed.run", "--standalone", f"--nproc-per-node={program.ranks}"]
    if run_program(program, folder / "control", launcher, kill=0):
        print(f"{program.name} failed under torchrun. See {folder}/control/stderr.")
    else:
        print(f"{program.name}: {_count_steps(folder / 'control')} steps under torchrun")


def try_program(program: Program, folder: Path) -> Result:
    """Run the program with the fault, and compare it with the control."""
    control, trial = folder / "control", folder / "trial"
    expected, steps = _read_weights(program, control), _count_steps(control)
    if not expected or steps <= program.kill:
        sys.exit(f"{control} has no weights or too few steps. Run with --control first.")
    launcher = ["disttrain.cli.main", "run", "--local", "--resume-loops", f"--processes-per-worker={program.ranks}"]
    launcher += ["--output=json", f"--output-dir={trial / 'job'}", "--", "python"]
    exit_code = run_program(program, trial, launcher, program.kill)
    conditions = {row["type"]: row for row in json.loads((trial / "stdout").read_text())["status"]["conditions"]}
    recoverable = conditions.get("Recoverable", {})
    repeated = _count_steps(trial) - steps
    if exit_code:
        outcome = "Job failed"
    elif _read_weights(program, trial) != expected:
        outcome = DIFFERENT
    else:
        outcome = EXACT if repeated < program.kill else "Started over"
    exact = conditions.get("RecoveryExact", {})
    return {
        "commit": subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=REPOSITORY, text=True).strip(),
        "outcome": outcome,
        "steps": steps,
        "kill": program.kill,
        "repeated": repeated,
        "recoveryExact": exact.get("status"),
        "recoveryMessage": exact.get("message", "").replace(str(trial), "."),
        "recoverable": None if recoverable.get("reason") == "NotProtected" else recoverable.get("status"),
    }


def _count_steps(folder: Path) -> int:
    return (folder / "steps").stat().st_size


def _read_weights(program: Program, folder: Path) -> dict[str, bytes]:
    import torch

    def list_tensors(name: str, value: Any) -> Iterator[tuple[str, bytes]]:
        if isinstance(value, torch.Tensor):
            yield name, value.detach().numpy().tobytes()
        elif isinstance(value, Mapping):
            for key, item in value.items():
                yield from list_tensors(f"{name}/{key}", item)

    # Files are matched by their order, because a folder's name may contain the date.
    files = sorted((folder / "src").glob(program.weights))
    return dict(list_tensors("", {index: torch.load(file, weights_only=False) for index, file in enumerate(files)}))


def format_table(results: Mapping[str, Result]) -> str:
    """Format each program's first try, and its latest one if there were several."""

    def describe(row: Result) -> str:
        outcome = row["outcome"] if row["outcome"] == EXACT else f"**{row['outcome']}**"
        steps = f", from step {row['kill'] - row['repeated']}" if row["outcome"] == EXACT else ""
        return f"{outcome}{steps}; `{row['recoveryExact'] or 'unset'}` ({row['commit']})"

    lines = ["| Batch | Program | Changes | Ranks | Killed at step | First try | After fixes |", "|---" * 7 + "|"]
    for name, result in results.items():
        first, *later = result["tries"]
        cells = [result["batch"], f"{name} ({result['version']})", result["changes"], result["ranks"]]
        cells += [f"{first['kill']} of {first['steps']}", describe(first), describe(later[-1]) if later else ""]
        lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n" + "\n".join(lines) + "\n\n"


def publish(results: Mapping[str, Result]) -> None:
    """Write the table and the targets."""
    before, _, rest = PAGE.read_text().partition(BEGIN)
    PAGE.write_text(before + BEGIN + format_table(results) + END + rest.partition(END)[2])
    batch = max(result["batch"] for result in results.values())
    first = [result["tries"][0] | {"batch": result["batch"]} for result in results.values()]
    last = [row for row in first if row["batch"] == batch]
    passed, all_passed = (sum(row["outcome"] == EXACT for row in rows) for rows in (last, first))
    tries = [row for result in results.values() for row in result["tries"]]
    details = {"baseline": "torchrun", "n": 1, "command": COMMAND}
    record_target(
        "first_try_share",
        passed / len(last),
        ">= 0.8",
        ours=f"{passed} of {len(last)} programs of batch {batch}",
        commit=_join_commits(last),
        note=f"{all_passed} of {len(first)} in all batches, each with one SIGKILL.",
        **details,
    )
    verified, references = (json.loads(path.read_text()) for path in (PROGRAMS, REFERENCES))
    silent = sum(map(_is_silent, tries)) + count_cells(verified).silent + len(references["silent"])
    record_target(
        "loop_silent_differences",
        silent,
        "<= 0",
        ours=f"{silent} in {len(results) + len(verified) + len(references['programs'])} programs",
        commit=_join_commits([*tries, references, *verified.values()]),
        note=f"{len(verified)} of them are earlier results of `disttrain verify`.",
        **details,
    )


def _is_silent(row: Result) -> bool:
    return row["outcome"] == DIFFERENT and "False" not in (row["recoveryExact"], row["recoverable"])


def _join_commits(rows: list[Result]) -> str:
    return ", ".join(sorted({row["commit"] for row in rows}))


def main() -> None:
    """Run the controls or the tries of the given folders."""
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("folders", nargs="*", type=Path, metavar="FOLDER")
    parser.add_argument("--control", action="store_true", help="run under torchrun, which a try needs first")
    options = parser.parse_args()
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for folder in map(Path.resolve, options.folders):
        program = Program(**json.loads((folder / "about.json").read_text()))
        if options.control:
            run_control(program, folder)
            continue
        row = try_program(program, folder)
        print(program.name, json.dumps(row), flush=True)
        about = {key: getattr(program, key) for key in ("batch", "version", "changes", "ranks")}
        results.setdefault(program.name, about | {"tries": []})["tries"].append(row)
        RESULTS.write_text(json.dumps(results, indent=1) + "\n")
    if not options.folders:
        publish(results)


if __name__ == "__main__":
    main()

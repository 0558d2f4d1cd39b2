"""How soon a hang is noticed, and how often one is seen where there is none: `python -m benchmarks.recovery.hang`.

Rank 1 hangs a drawn time into a step, again and again, in four ways in turn: it is stopped (SIGSTOP), computes for ever, waits while it
holds the interpreter, sleeps. A process that hangs is not dead: nobody gets an end of file, and its peers wait. `noticed` is when its agent
ends it, which is seen through a pidfd, counted from the signal: all but the stopped one hang in their next forward pass, up to a step later.
`first new step` is the recovery behind it. Then the same group trains undisturbed, and every recovery or failure that its status tells of
would be a false alarm. Only disttrain. Writes hang.json, hang.md and hang.png.
"""

from __future__ import annotations

import argparse
import os
import random
import select
import shutil
import signal
import statistics
import tempfile
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.recovery.__main__ import OUT
from benchmarks.recovery.arms.arm import Group, Run
from benchmarks.recovery.arms.disttrain import Disttrain
from benchmarks.recovery.hanging import SIGNALS
from benchmarks.recovery.marks import Marks, finished
from benchmarks.recovery.session import RECOVERY_SECONDS, SETTLE_SECONDS, START_SECONDS, reach, strike
from dev.cluster.progress import print_line, step

from benchmarks import report

FLOOR_SECONDS, FACTOR = 2.0, 5.0
"""The target: within the larger of two seconds and five times the 99th percentile of the steps."""
RANK = 1
MEGABYTES = 1
"""Of state: for many steps in little time."""
EVERY_STEPS = 100
WAYS = {"stop": int(signal.SIGSTOP)} | SIGNALS
STEPS_BEFORE = 2 * EVERY_STEPS
"""Between two hangs: a checkpoint, so that the operator sees that training moves, and steps enough for the limit to rest on."""


def hang_and_see(pid: int, number: int, pool: ThreadPoolExecutor) -> Future[float]:
    """Send the signal; when the process ends, seconds later."""
    fd = os.pidfd_open(pid)
    began = time.monotonic()
    os.kill(pid, number)

    def ended() -> float:
        try:
            gone, _, _ = select.select([fd], [], [], RECOVERY_SECONDS)
            return time.monotonic() - began if gone else RECOVERY_SECONDS
        finally:
            os.close(fd)

    return pool.submit(ended)


def hangs(group: Group, run: Run, marks: Marks, trials: int) -> list[dict[str, Any]]:
    """One row for each: so many of each way."""
    dice, rows = random.Random(1), []
    with ThreadPoolExecutor(1) as pool:
        for way, number in list(WAYS.items()) * trials:
            reach(marks.refresh().newest + STEPS_BEFORE, RECOVERY_SECONDS, group, run, marks)
            time.sleep(dice.uniform(0, 0.05))
            usual = p99(marks, 500)
            noticed: list[Future[float]] = []
            found = strike(group, run, marks, RANK, lambda _, pid: noticed.append(hang_and_see(pid, number, pool)))  # noqa: B023 - called at once
            time.sleep(SETTLE_SECONDS)
            rows.append(
                {"way": way, "noticed": noticed[0].result(), "new_at": found.new_at, "p99_step": usual,
                 "class": group.facts().get("class")}
            )  # fmt: skip
    return rows


def p99(marks: Marks, last: int) -> float:
    """Of the last so many steps, in seconds."""
    times = [at for at, _, _ in finished(marks.all[-3 * last :])]
    gaps = sorted((b - a) / 1e9 for a, b in zip(times, times[1:], strict=False))
    return gaps[min(len(gaps) - 1, int(0.99 * len(gaps)))]


def noticed(rows: list[dict[str, Any]]) -> dict[str, list[float]]:
    """Seconds, by the way in which the rank hung. The first results knew only one."""
    times = {way: [r["noticed"] for r in rows if r.get("way", "stop") == way] for way in WAYS}
    return {way: found for way, found in times.items() if found}


def shown(found: dict[str, Any]) -> report.Shown:
    """The times, their bound, and the false alarms."""
    groups = {f"{way}: noticed": times for way, times in noticed(found["hangs"]).items()}
    groups["first new step"] = [r["new_at"] for r in found["hangs"]]
    rows = [(name, len(v), f"{statistics.median(v):.2f} s", f"{max(v):.2f} s") for name, v in groups.items()]
    rows += [("bound", "", "", f"{found['bound']:.2f} s")]
    rows += [(f"false alarms in {found['undisturbed_steps']} steps", found["false_alarms"], "", "")]
    return report.Shown(
        columns=("", "n", "median", "longest"), rows=rows, groups=groups, label="seconds since the signal"
    )


def main() -> None:
    """Stop, watch, write down."""
    options = argparse.ArgumentParser(prog="python -m benchmarks.recovery.hang", description=__doc__)
    options.add_argument("--trials", type=int, default=20, help="of each way to hang")
    options.add_argument("--steps", type=int, default=100_000, help="undisturbed ones, in which no alarm may be raised")
    options.add_argument("--out", type=Path, default=OUT)
    chosen = options.parse_args()
    scratch = Path(tempfile.mkdtemp(prefix="hang-"))
    run = Run(folder=scratch / "run", megabytes=MEGABYTES, every_steps=EVERY_STEPS)
    run.folder.mkdir()
    marks = Marks(run.marks)
    with Disttrain(entrypoint="benchmarks.recovery.hanging:build").train(run) as group:
        reach(run.every_steps + 1, START_SECONDS, group, run, marks)
        with step(f"{chosen.trials * len(WAYS)} hangs"):
            rows = hangs(group, run, marks, chosen.trials)
        before = group.recoveries()
        first = marks.newest
        with step(f"{chosen.steps} steps without one") as current:
            while (done := marks.refresh().newest - first) < chosen.steps:
                current.note = f"{done}"
                del marks.all[:-2000]
                reach(first + min(chosen.steps, done + 500), RECOVERY_SECONDS, group, run, marks)
        false_alarms = group.recoveries() - before
    bound = max(FLOOR_SECONDS, FACTOR * max(r["p99_step"] for r in rows))
    found = {
        "hangs": rows, "bound": bound, "undisturbed_steps": chosen.steps, "false_alarms": false_alarms,
        "load": os.getloadavg()[0],
    }  # fmt: skip
    report.write("hang", found, shown(found), chosen.out)
    for way, times in noticed(rows).items():
        print_line(
            f"{way}: noticed after {statistics.median(times):.2f} s, at worst {max(times):.2f} s; bound {bound:.2f} s"
        )
    print_line(f"{false_alarms} false alarms in {chosen.steps} steps")
    shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()

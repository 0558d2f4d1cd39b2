"""`lost_snapshots`: runs the schedules of the snapshots' property test with fixed seeds."""

from __future__ import annotations

import argparse
import random

from benchmarks.scripts.results import TargetResult, record_result

SCHEDULES = 400


def main() -> None:
    """Print each schedule that loses a snapshot, and record their number after a full run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--schedules", type=int, default=SCHEDULES, help="Any other number is not recorded.")
    count = parser.parse_args().schedules
    from support.scenarios.snapshot_faults import draw_schedule, find_lost_snapshot

    lost = 0
    for schedule in (draw_schedule(random.Random(seed)) for seed in range(count)):
        if problem := find_lost_snapshot(schedule):
            lost += 1
            print(f"{problem}: {schedule}", flush=True)
    print(f"{lost} of {count} schedules lost a complete snapshot")
    if count == SCHEDULES:
        result = TargetResult(
            value=lost,
            target="<= 0",
            met=not lost,
            ours=f"{lost} schedules",
            baseline="none",
            n=count,
            command="make bench NAME=lost-snapshots",
            note="The ranks are threads with real files and connections. The slow link and the volume are imitated.",
        )
        record_result("lost_snapshots", result)


if __name__ == "__main__":
    main()

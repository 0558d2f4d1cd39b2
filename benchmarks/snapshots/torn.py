"""`torn_snapshots`: changes the state during copies in the background, and compares them with blocking snapshots."""

from __future__ import annotations

import argparse
import sys

from benchmarks.scripts.results import TargetResult, record_result
from dev.access import REPOSITORY


def main() -> None:
    """Print the outcomes for each writer and guard, and record the number of torn snapshots."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    sys.path.append(str(REPOSITORY / "tests"))
    import torch

    from tests.support.scenarios.early_writers import WRITERS, count_all

    counts = count_all(torch.device("cpu"))
    for (writer, guard), each in counts.items():
        print(f"{writer} with {guard}: {each}")
    kept, torn, discarded = (
        sum(getattr(each, name) for each in counts.values()) for name in ("kept", "torn", "discarded")
    )
    guards = " and ".join(dict.fromkeys(guard for _, guard in counts))
    result = TargetResult(
        value=torn,
        target="<= 0",
        met=not torn,
        ours=f"{torn} of {kept + torn} snapshots",
        baseline="a blocking snapshot of the same state",
        n=kept + torn + discarded,
        command="make bench NAME=torn-snapshots",
        note=f"{len(WRITERS)} writers against {guards}. The other {discarded} copies were discarded.",
    )
    record_result("torn_snapshots", result)


if __name__ == "__main__":
    main()

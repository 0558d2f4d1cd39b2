"""`torn_snapshots`: changes the state during copies in the background, and compares them with blocking snapshots."""

from __future__ import annotations

import argparse

from benchmarks.scripts.results import TargetResult, record_result


def main() -> None:
    """Print the outcomes for each writer, and record the number of torn snapshots."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    import torch

    from support.scenarios.early_writers import WRITERS, count_outcomes

    counts = {name: count_outcomes(writer, torch.device("cpu")) for name, writer in WRITERS.items()}
    for name, each in counts.items():
        print(f"{name}: {each}")
    kept, torn, discarded = (
        sum(getattr(each, name) for each in counts.values()) for name in ("kept", "torn", "discarded")
    )
    result = TargetResult(
        value=torn,
        target="<= 0",
        met=not torn,
        ours=f"{torn} of {kept + torn} snapshots",
        baseline="a blocking snapshot of the same state",
        n=kept + torn + discarded,
        command="make bench NAME=torn-snapshots",
        note=f"{len(WRITERS)} writers. The other {discarded} copies were discarded.",
    )
    record_result("torn_snapshots", result)


if __name__ == "__main__":
    main()

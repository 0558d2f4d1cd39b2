"""The retention policy: a pure function that selects the checkpoints to delete, on the volume or remotely."""

from __future__ import annotations

from collections.abc import Collection, Sequence


def select_expired(
    steps: Collection[int],
    latest: int,
    rejected: Collection[int],
    keep: int,
    best: Sequence[int] = (),
    verified: Collection[int] = (),
    spikes: Collection[int] = (),
    incomplete: Collection[int] = (),
) -> tuple[int, ...]:
    """Return the steps to delete after `latest` was committed, in ascending order.

    Steps newer than `latest` are never deleted. They may be the only copy of that state, and they are replaced or
    deleted once training passes them.

    Args:
        steps: The steps that exist.
        latest: The step that was just committed. It is always kept.
        rejected: Steps that failed verification. They are deleted and do not count toward `keep`.
        keep: How many of the newest checkpoints to keep.
        best: Steps with the best evaluations, best first. The first one that exists is kept in addition.
        verified: Steps that were read back from the disk. If no kept step is among them and `keep` is above 1, the
            newest of them replaces the oldest of the `keep` newest.
        spikes: Steps with a loss spike. The last checkpoint before each of `select_spikes` is kept in addition.
        incomplete: Steps at which the state became incomplete. The last checkpoint before the latest one is kept in
            addition.
    """
    candidates = sorted((s for s in steps if s <= latest), reverse=True)
    valid = [s for s in candidates if s == latest or s not in rejected]
    newest = valid[: max(1, keep)]
    best_step = [step for step in best if step in valid][:1]
    retained = {*newest, *best_step}
    if keep > 1 and retained.isdisjoint(verified):
        last_verified = [step for step in valid if step in verified][:1]
        retained = {*newest[: keep - len(last_verified)], *best_step, *last_verified}
    before_spikes = {find_step_before_spike(valid, spike) for spike in select_spikes(spikes)}
    retained.update([step for step in valid if step < max(incomplete, default=0)][:1])
    return tuple(sorted(s for s in candidates if s not in retained and s not in before_spikes))


def select_spikes(spikes: Collection[int]) -> set[int]:
    """Return the first spike, from which all others may follow, and the latest."""
    return {min(spikes), max(spikes)} if spikes else set()


def find_step_before_spike(steps: Collection[int], spike: int) -> int | None:
    """Return the last of the steps before a spike, except for the one whose weights have given that loss."""
    return max((step for step in steps if step < spike - 1), default=None)

"""What is spent, as numbers: opacus says the same, and nothing is counted twice or forgotten."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("opacus")

import dp_accounting
import torch
from hypothesis import given
from hypothesis import strategies as st
from opacus.accountants import RDPAccountant

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import Privacy
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.config import from_command_line
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import EntrypointError, FencedError, StorageError
from disttrain_runtime.strategies.privacy import account as privacy_account
from disttrain_runtime.strategies.privacy.account import Account, doubt, opened, run_name
from disttrain_runtime.strategies.privacy.accountant import (
    Span,
    affordable,
    epsilon,
    merged,
    noise_key,
    poisson,
    reserve,
)
from disttrain_runtime.strategies.privacy.ledger import Ledger, decode
from disttrain_runtime.strategies.privacy.lineage import Lineage, completed, continued, name_of

pytestmark = pytest.mark.torch

SPAN = Span(run="a", world_size=2, noise_multiplier=1.0, sample_rate=0.05)
SECRET = b"x" * 32
PRIVACY = Privacy(noise_multiplier=1.0, max_grad_norm=1.0)
FIRST, SECOND = FenceHolder("u", 1), FenceHolder("u", 2)


def span(first: int, end: int, run: str = "a", world: int = 2) -> Span:
    return Span(run=run, world_size=world, noise_multiplier=1.0, sample_rate=0.05, first=first, end=end)


@pytest.mark.parametrize("steps", [1, 10, 1000])
@pytest.mark.parametrize(("noise", "rate"), [(0.6, 0.01), (1.0, 0.2), (4.0, 1.0)])
def test_epsilon_is_that_of_opacus(noise: float, rate: float, steps: int) -> None:
    accountant = RDPAccountant()
    accountant.history = [(noise, rate, steps)]
    mine = Span(run="a", world_size=1, noise_multiplier=noise, sample_rate=rate, end=steps)
    assert epsilon([mine], 1e-5) == pytest.approx(accountant.get_epsilon(delta=1e-5), rel=1e-12)


def test_epsilon_is_that_of_dp_accounting() -> None:
    """Google's library, with the orders of opacus."""
    event = dp_accounting.PoissonSampledDpEvent(0.05, dp_accounting.GaussianDpEvent(1.0))
    orders = [1 + x / 10.0 for x in range(1, 100)] + list(range(12, 64))
    theirs = dp_accounting.rdp.RdpAccountant(orders=orders).compose(event, 500).get_epsilon(1e-5)
    assert epsilon([span(0, 500)], 1e-5) == pytest.approx(theirs, rel=0.01)


def test_what_differs_counts_together_as_opacus_composes_it() -> None:
    accountant = RDPAccountant()
    accountant.history = [(1.0, 0.05, 100), (2.0, 0.05, 50)]
    other = Span(run="b", world_size=2, noise_multiplier=2.0, sample_rate=0.05, first=100, end=150)
    assert epsilon([span(0, 100), other], 1e-5) == pytest.approx(accountant.get_epsilon(delta=1e-5), rel=1e-12)


@given(
    st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30), st.sampled_from("ab"), st.integers(1, 2)), max_size=12)
)
def test_merging_keeps_exactly_the_steps_that_were_run(runs: list[tuple[int, int, str, int]]) -> None:
    spans = [span(first, end, run, world) for first, end, run, world in runs]
    steps = {(s.run, s.world_size, step) for s in spans for step in range(s.first, s.end)}
    found = merged(spans)
    kept = [(s.run, s.world_size, step) for s in found for step in range(s.first, s.end)]
    assert sorted(kept) == sorted(steps)
    assert merged(reversed(found)) == found


def test_a_delta_that_any_secret_could_be_told_with_is_doubted() -> None:
    def doubted(delta: float | None, unit: str = "sample") -> str | None:
        return doubt(Privacy(unit=unit, noise_multiplier=1.0, max_grad_norm=1.0, delta=delta), 1000)

    assert doubted(1e-5) is doubted(9e-4) is doubted(None) is None
    assert "there are 1000 samples" in (doubted(1e-3) or "")
    assert "choose a delta well below 0.001, or leave it out for 0.0001" in (doubted(0.01, "worker") or "")


def test_nothing_is_spent_before_the_first_step() -> None:
    assert epsilon([], 1e-5) == epsilon([span(3, 3)], 1e-5) == 0.0


def test_nothing_costs_less_than_nothing() -> None:
    """With much noise and a large delta the formula says so."""
    assert epsilon([replace(span(0, 1), sample_rate=1.0, noise_multiplier=30.0)], 0.05) == 0.0


def test_the_last_affordable_step_is_within_the_target_and_the_next_one_is_not() -> None:
    target = 3.0
    last = affordable([], SPAN, 10_000, 1e-5, target)
    assert epsilon([span(0, last)], 1e-5) <= target < epsilon([span(0, last + 1)], 1e-5)
    spent = [span(0, last, run="before")]
    assert affordable(spent, SPAN, 10_000, 1e-5, target) == 0, "what another run has spent is spent"


@given(st.integers(0, 10**6), st.integers(1, 10**6))
def test_a_reservation_covers_the_step_that_begins_and_little_more(step: int, limit: int) -> None:
    reserved = reserve(step, limit)
    assert step < reserved <= max(step + 1, limit)
    assert reserved - step - 1 <= step / 64


def test_samples_are_drawn_with_the_rate_and_anew_in_every_step() -> None:
    drawn = [poisson(SECRET, SPAN, step, 2000) for step in range(50)]
    assert sum(map(len, drawn)) / 50 == pytest.approx(100, rel=0.1)
    assert len({len(d) for d in drawn}) > 5, "a batch's size is chance, too"
    assert len(set(drawn)) == 50
    assert drawn[3] == poisson(SECRET, SPAN, 3, 2000)
    seen = [sum(i in d for d in map(set, drawn)) for i in range(2000)]
    assert sum(n > 2 for n in seen) / 2000 == pytest.approx(0.459, abs=0.05), "as Binomial(50, 0.05) has it"


def test_sample_and_noise_depend_on_the_secret_and_on_all_that_changes_a_step() -> None:
    others = [(b"y" * 32, SPAN), (SECRET, span(0, 0, run="b")), (SECRET, span(0, 0, world=3))]
    for secret, other in others:
        assert noise_key(secret, other, 1) != noise_key(SECRET, SPAN, 1)
        assert poisson(secret, other, 1, 500) != poisson(SECRET, SPAN, 1, 500)
    assert noise_key(SECRET, span(5, 9), 7) == noise_key(SECRET, span(0, 99), 7), "where a run began is no matter"


def trained(*stretches: tuple[str, int, int]) -> Lineage:
    found: Lineage = ()
    for run, world_size, step in stretches:
        found = continued(found, run, world_size, step)
    return found


def test_a_number_of_ranks_that_comes_back_to_other_weights_is_another_run() -> None:
    alone = trained(("a", 3, 0))
    assert trained(("a", 3, 0), ("a", 3, 7)) == alone, "a recovery changes nothing"
    assert trained(("a", 3, 0), ("a", 2, 7), ("a", 3, 7)) == alone, "nor do those who finished no step"
    assert continued(trained(("a", 3, 0), ("a", 2, 5)), "a", 3, 5) == alone, "nor does a checkpoint of before"
    lineages = [
        alone,
        trained(("a", 3, 0), ("a", 2, 5), ("a", 3, 7)),
        trained(("a", 3, 0), ("a", 2, 6), ("a", 3, 7)),
        trained(("a", 3, 0), ("b", 3, 5), ("a", 3, 7)),
    ]
    assert len(set(map(name_of, lineages))) == 4


def test_a_model_that_was_trained_without_privacy_has_no_lineage() -> None:
    with pytest.raises(EntrypointError, match="trained for 5 steps without strategy.privacy"):
        continued((), "a", 3, 5)


def test_what_another_group_runs_on_an_accelerator_is_another_run(tmp_path: Path) -> None:
    """There the last bits may differ when a step is run again. Who starts by hand is the same incarnation each time."""
    by_hand = from_command_line(["--entrypoint", "a:b", "--checkpoints", str(tmp_path)], {})

    def names(device: str) -> set[str]:
        with single_rank_group():
            books = [opened(by_hand, Group(0, 1, torch.device("cpu")), 0)[1] for _ in range(2)]
        return {run_name(by_hand, torch.device(device), book.opening) for book in books}

    assert (len(names("cpu")), len(names("cuda"))) == (1, 2)
    assert not names("cuda") & names("cuda")


def test_the_ledger_is_there_again_and_grows(tmp_path: Path) -> None:
    first = Ledger(tmp_path, FIRST).open(0)
    assert (len(first.secret), first.spans) == (32, ())
    Ledger(tmp_path, FIRST).add(span(0, 10))
    Ledger(tmp_path, FIRST).add(span(5, 20))
    again = Ledger(tmp_path, SECOND).open(20)
    assert (again.secret, again.spans, again.holder) == (first.secret, (span(0, 20),), SECOND)
    assert (tmp_path / "privacy.json").stat().st_mode & 0o777 == 0o600


def test_who_opens_a_file_that_was_put_back_has_another_number(tmp_path: Path) -> None:
    """On an accelerator the noise of two groups must differ, and it follows from that."""
    Ledger(tmp_path, FIRST).open(0)
    kept = (tmp_path / "privacy.json").read_bytes()
    first = Ledger(tmp_path, FIRST).open(0)
    (tmp_path / "privacy.json").write_bytes(kept)
    assert Ledger(tmp_path, FIRST).open(0).opening != first.opening


def test_a_ledger_that_is_older_than_the_model_is_completed() -> None:
    """Put back, or copied before the newest checkpoint."""
    model = trained(("a", 2, 0), ("b", 2, 8))
    known = span(0, 5, run=name_of(model[:1])), span(8, 9, run=name_of(model))
    assert completed(known, model, 20) == merged([span(0, 8, run=name_of(model[:1])), span(8, 20, run=name_of(model))])
    assert completed(known, model, 20, lambda step: step // 10) == merged([*known, span(0, 2, run=name_of(model))])
    assert completed((), (), 0) == ()
    with pytest.raises(EntrypointError, match="older than the model"):
        completed(known[:1], model, 20)


def test_exchanges_of_a_run_that_met_at_other_steps_are_counted_by_the_ledger_or_not_at_all() -> None:
    """It met behind every second step, the present one behind every hundredth: the model cannot say how many exchanges are in it."""
    model, seldom = trained(("often", 2, 0)), lambda step: step // 100
    early = replace(span(0, 3, run=name_of(model)), reach=6)
    late = replace(span(8, 10, run=name_of(model)), reach=20)
    assert completed((early, late), model, 20, seldom, "seldom") == (replace(early, end=10, reach=20),)
    for old in ((early,), ()):
        with pytest.raises(EntrypointError, match="older than the model"):
            completed(old, model, 20, seldom, "seldom")


def test_the_ledger_learns_how_far_exchanges_reach(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path, FIRST)
    account = Account(PRIVACY, ledger, ledger.open(0), span(0, 0), print, last=3, among=1000, meetings=[8, 16, 20])
    for number in range(2):
        account.reserve(number, lambda _: None)
    assert [(s.end, s.reach) for s in ledger.open(16).spans] == [(2, 16)]


def test_what_may_be_edited_while_a_job_runs_makes_no_other_run(tmp_path: Path) -> None:
    """A pod that is made again has the new value, the others have the old one, and all must draw the same samples."""
    old = from_command_line(["--entrypoint", "a:b", "--checkpoints", str(tmp_path)], {})
    new = replace(old, run=replace(old.run, hang_timeout_seconds=60.0, buddy_every_steps=0, elastic=True))
    cpu = torch.device("cpu")
    assert (
        run_name(old, cpu, 0) == run_name(new, cpu, 0) != run_name(replace(old, run=replace(old.run, seed=9)), cpu, 0)
    )


def test_a_volume_that_is_full_for_a_moment_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(privacy_account, "_LOOK_SECONDS", 0.0)
    ledger, said, entered = Ledger(tmp_path, FIRST), list[str](), list[Phase]()
    book, add, left = ledger.open(0), ledger.add, [StorageError("full"), StorageError("full")]

    def full(wanted: Span) -> None:
        if left:
            raise left.pop()
        add(wanted)

    monkeypatch.setattr(ledger, "add", full)
    account = Account(PRIVACY, ledger, book, span(0, 0), said.append, last=100, among=1000)
    account.reserve(0, entered.append)
    assert ledger.open(0).spans == (span(0, 1),)
    assert entered == [Phase.SAVING] * 2 and len([line for line in said if "full" in line]) == 1


def test_a_target_that_does_not_pay_for_one_step_ends_no_training_well(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path, FIRST)
    account = Account(
        replace(PRIVACY, target_epsilon=1e-9), ledger, ledger.open(0), span(0, 0), print, last=100, among=1000
    )
    with pytest.raises(EntrypointError, match="does not pay for one step"):
        account.ending(account.limit, 100)


def test_a_leftover_spends_nothing_that_the_new_group_does_not_know_of(tmp_path: Path) -> None:
    old, new = Ledger(tmp_path, FIRST), Ledger(tmp_path, SECOND)
    old.open(0)
    old.add(span(0, 100, world=3))
    known = new.open(50)
    for late in (lambda: old.add(span(100, 200, world=3)), lambda: old.open(50)):
        with pytest.raises(FencedError, match="incarnation 1 .* was overtaken"):
            late()
    assert decode((tmp_path / "privacy.json").read_bytes()) == known


def test_a_ledger_that_is_gone_or_damaged_ends_the_run(tmp_path: Path) -> None:
    with pytest.raises(EntrypointError, match="cannot go on from one without"):
        Ledger(tmp_path, FIRST).open(5)
    (tmp_path / "privacy.json").write_text('{"secret": "00"')
    with pytest.raises(StorageError, match="cannot be read"):
        Ledger(tmp_path, FIRST).open(5)

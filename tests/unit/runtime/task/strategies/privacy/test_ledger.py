"""The ledger file and the budget that writes it: durability, fencing and storage failures."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path

import pytest

pytest.importorskip("opacus")

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import Privacy
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.errors import EntrypointError, FencedError, StorageError
from disttrain_runtime.task.strategies.privacy import budget as budget_module
from disttrain_runtime.task.strategies.privacy.accountant import Span
from disttrain_runtime.task.strategies.privacy.budget import PrivacyBudget, ReleaseSchedule, describe_weak_delta
from disttrain_runtime.task.strategies.privacy.ledger import Ledger, LedgerState
from support.scenarios.privacy import make_span

pytestmark = pytest.mark.torch

PRIVACY = Privacy(noise_multiplier=1.0, max_grad_norm=1.0)
FIRST, SECOND = FenceHolder("u", 1), FenceHolder("u", 2)


def make_budget(ledger: Ledger, privacy: Privacy = PRIVACY, steps: Sequence[int] = range(1, 101)) -> PrivacyBudget:
    schedule = ReleaseSchedule(steps=steps, population=1000, sample_rate=0.05, world_size=2)
    return PrivacyBudget(
        privacy, schedule, ledger, b"secret", ledger.open(0).spans, replace(make_span(), unit=privacy.unit)
    )


def test_ledger_persists_and_merges(tmp_path: Path) -> None:
    initial = Ledger(tmp_path, FIRST).open(0)
    assert (len(initial.nonce), initial.spans) == (32, ())
    Ledger(tmp_path, FIRST).add(make_span(0, 10))
    Ledger(tmp_path, FIRST).add(make_span(5, 20))
    reopened = Ledger(tmp_path, SECOND).open(20)
    assert (reopened.nonce, reopened.spans, reopened.holder) == (initial.nonce, (make_span(0, 20),), SECOND)
    assert (tmp_path / "privacy.json").stat().st_mode & 0o777 == 0o600


def test_stored_secret_of_an_earlier_release_is_destroyed(tmp_path: Path) -> None:
    earlier = {"secret": "5e" * 32, "spans": [asdict(make_span(0, 10))], "holder": None, "opening": 1}
    (tmp_path / "privacy.json").write_text(json.dumps(earlier))
    assert Ledger(tmp_path, FIRST).open(10).spans == (make_span(0, 10),)
    assert "5e" * 32 not in (tmp_path / "privacy.json").read_text()


def test_opening_number_differs_after_restore_from_backup(tmp_path: Path) -> None:
    """On an accelerator, this number is what gives two groups different noise."""
    Ledger(tmp_path, FIRST).open(0)
    backup = (tmp_path / "privacy.json").read_bytes()
    first = Ledger(tmp_path, FIRST).open(0)
    (tmp_path / "privacy.json").write_bytes(backup)
    assert Ledger(tmp_path, FIRST).open(0).opening != first.opening


def test_stale_incarnation_cannot_write(tmp_path: Path) -> None:
    stale, current = Ledger(tmp_path, FIRST), Ledger(tmp_path, SECOND)
    stale.open(0)
    stale.add(make_span(0, 100, world_size=3))
    state = current.open(50)
    for write in (lambda: stale.add(make_span(100, 200, world_size=3)), lambda: stale.open(50)):
        with pytest.raises(FencedError, match="start 1 .* was overtaken"):
            write()
    assert LedgerState.decode((tmp_path / "privacy.json").read_bytes()) == state


def test_missing_or_damaged_ledger_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(EntrypointError, match="privacy.json is missing"):
        Ledger(tmp_path, FIRST).open(5)
    (tmp_path / "privacy.json").write_text('{"secret": "00"')
    with pytest.raises(StorageError, match="cannot be read"):
        Ledger(tmp_path, FIRST).open(5)


def test_worker_releases_record_their_step(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path, FIRST)
    budget = make_budget(ledger, replace(PRIVACY, unit="worker"), steps=[8, 16, 20])
    for release in range(2):
        budget.reserve(release, lambda _: None)
    assert [(span.end, span.reach) for span in ledger.open(16).spans] == [(2, 16)]


def test_reserve_retries_while_volume_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(budget_module, "_RETRY_SECONDS", 0.0)
    ledger, phases = Ledger(tmp_path, FIRST), list[Phase]()
    add, errors = ledger.add, [StorageError("full"), StorageError("full")]

    def add_after_errors(span: Span) -> None:
        if errors:
            raise errors.pop()
        add(span)

    monkeypatch.setattr(ledger, "add", add_after_errors)
    make_budget(ledger).reserve(0, phases.append)
    assert ledger.open(0).spans == (make_span(0, 1),)
    assert phases == [Phase.SAVING] * 2
    assert len([message for message in caplog.messages if "full" in message]) == 1


def test_secret_is_renewed_after_a_full_volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget_module, "_RETRY_SECONDS", 0.0)
    ledger = Ledger(tmp_path, FIRST)
    budget = make_budget(ledger)
    nonce = ledger.open(0).nonce
    renew, errors = ledger.renew_secret, [StorageError("full")]

    def renew_after_errors() -> None:
        if errors:
            raise errors.pop()
        renew()

    monkeypatch.setattr(ledger, "renew_secret", renew_after_errors)
    budget.close(lambda _: None)
    assert ledger.open(0).nonce != nonce


def test_target_below_one_step_is_an_error(tmp_path: Path) -> None:
    budget = make_budget(Ledger(tmp_path, FIRST), replace(PRIVACY, target_epsilon=1e-9))
    assert budget.find_last_step(0, lambda _: True) == 0
    with pytest.raises(EntrypointError, match="too small to reach the first sync point"):
        budget.describe_termination(0, 100)


def test_large_delta_gives_a_warning() -> None:
    def describe(delta: float | None, unit: str = "sample") -> str:
        return describe_weak_delta(replace(PRIVACY, unit=unit, delta=delta), 1000) or ""

    assert describe(1e-5) == describe(9e-4) == describe(None) == ""
    assert "the number of samples is 1000" in describe(1e-3)
    assert "Choose a delta well below 0.001, or leave it unset to use 0.0001" in describe(0.01, "worker")

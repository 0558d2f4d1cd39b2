"""Tests of the history file: replaying its records into curves, and downsampling it."""

from __future__ import annotations

from itertools import pairwise

from disttrain_contract.history import HistoryRecord, RecordKind, build_curves, downsample_history, encode_record


def line(kind: str, step: int, incarnation: int = 1, job: str = "a", call: int = 0, **values: float) -> bytes:
    return encode_record(
        HistoryRecord(
            kind=RecordKind(kind), job=job, incarnation=incarnation, step=step, time=0.0, call=call, values=values
        )
    )


def test_restore_drops_the_lost_steps() -> None:
    data = b"".join(line("progress", step, loss=step) + line("checkpoint", step) for step in (10, 20, 30))
    (curves,) = build_curves(data + line("restore", 20, 2) + line("progress", 25, 2, loss=0.5))
    assert curves.series == {"loss": [(10, 10), (20, 20), (25, 0.5)]}
    assert [record.step for record in curves.checkpoints] == [10, 20]


def test_lost_steps_are_known_until_they_are_repeated() -> None:
    data = b"".join(line("progress", step, loss=step) for step in (10, 20, 30))
    data += line("restore", 10, 2) + line("progress", 20, 2, loss=2) + line("restore", 0, 3)
    assert build_curves(data)[0].undone_series == {"loss": [(10, 10), (20, 2), (30, 30)]}
    assert build_curves(data + line("progress", 25, 3, loss=1))[0].undone_series == {"loss": [(30, 30)]}


def test_values_that_are_not_finite_stay_until_a_restore() -> None:
    nan = HistoryRecord(kind=RecordKind.METRICS, job="a", incarnation=1, step=2, time=0.0, non_finite={"loss": "NaN"})
    data = line("progress", 1, loss=1) + encode_record(nan) + line("progress", 3, loss=3)
    (curves,) = build_curves(downsample_history(data, 10_000))
    assert curves.series == {"loss": [(1, 1), (3, 3)]}
    assert curves.series_with_non_finite == {"loss": [(1, 1), (2, "NaN"), (3, 3)]}
    assert build_curves(data + line("restore", 1, 2))[0].series_with_non_finite == {"loss": [(1, 1)]}


def test_records_of_a_replaced_pod_are_ignored() -> None:
    data = line("restore", 5, 2) + line("progress", 6, 2, loss=1) + line("progress", 4, 1, loss=9)
    assert build_curves(data)[0].series == {"loss": [(6, 1)]}


def test_later_job_continues_the_curves_only_if_it_resumes() -> None:
    earlier = line("progress", 10, 3, loss=1)
    own = line("progress", 20, job="b", loss=2)
    assert build_curves(earlier, "b") == []
    assert build_curves(earlier + line("restore", 10, job="b") + own, "b")[0].series == {"loss": [(10, 1), (20, 2)]}
    assert build_curves(earlier + line("restore", 0, job="b") + own, "b")[0].series == {"loss": [(20, 2)]}


def test_each_call_has_its_own_curves() -> None:
    data = line("restore", 0, call=1) + line("progress", 9, loss=1) + line("restore", 0, call=2)
    data += line("progress", 3, loss=2) + line("restore", 3, 2) + line("progress", 4, 2, loss=3)
    expected = [{"loss": [(9, 1)]}, {"loss": [(3, 2), (4, 3)]}]
    assert [curves.series for curves in build_curves(data)] == expected
    assert [curves.series for curves in build_curves(downsample_history(data, 10_000))] == expected


def test_logged_values_replace_repeated_ones() -> None:
    data = line("metrics", 5, loss=9, accuracy=0.5)
    data += b"".join(line("progress", step, loss=1, accuracy=0.5) for step in (6, 7))
    assert build_curves(data)[0].series == {"loss": [(6, 1), (7, 1)], "accuracy": [(5, 0.5)]}


def test_malformed_lines_are_skipped() -> None:
    good = line("progress", 1, loss=1)
    data = b'{"kind":"progress"}\n\xff\n[]\n' + b"[" * 100_000 + b"\n" + good + line("progress", 2, loss=2)[:-1]
    assert build_curves(data)[0].series == {"loss": [(1, 1)]}


def test_repeated_downsampling_keeps_even_spacing_and_rare_records() -> None:
    data = b""
    for step in range(1, 3001):
        data += line("progress", step, loss=1) + (line("metrics", step, accuracy=1) if step % 100 == 0 else b"")
        if len(data) > 30_000:
            data = downsample_history(data, 15_000)
            assert len(data) <= 15_000
    series = build_curves(data)[0].series
    steps = [step for step, _ in series["loss"]]
    assert len(series["accuracy"]) == 30
    assert steps[-1] == 3000
    assert max(later - earlier for earlier, later in pairwise([0, *steps])) <= 32


def test_downsampling_is_bounded_for_any_names_and_calls() -> None:
    names = b"".join(line("metrics", step, **{f"name{step}": 1}) for step in range(50))
    calls = b"".join(line("restore", 0, call=call) for call in range(1, 50))
    assert 0 < len(downsample_history(names + calls, 1000)) <= 1000

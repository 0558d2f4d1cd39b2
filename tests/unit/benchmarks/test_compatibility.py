import pytest

from benchmarks.compatibility.catalog import RECIPES, SCRIPTS
from benchmarks.compatibility.first_try import CONTINUED, WRONG, judge_job
from benchmarks.compatibility.public_runs import Run
from benchmarks.compatibility.table import CellCounts, count_cells, format_page
from disttrain_contract.verification import DEFAULT_FAULTS, PlannedFault


def make_result(*cells):
    faults = [
        {"fault": fault, "verdict": verdict, "recoveryExact": exact, "method": "Memory", "lostSteps": 0}
        for fault, (verdict, exact) in zip((*DEFAULT_FAULTS, PlannedFault.SIGTERM), cells, strict=True)
    ]
    return {"commit": "abc", "versions": {"torch": "2"}, "faults": faults}


MIXED = make_result(("Identical", "True"), ("Different", "False"), ("Different", "Unknown"), ("Failed", None))
EXACT = make_result(*[("Identical", "True")] * 4)


def test_every_script_is_listed():
    scripts = {path.name for path in SCRIPTS.glob("*.*") if not path.stem.startswith("common")}
    assert scripts == {recipe.file for recipe in RECIPES}


def test_difference_is_silent_unless_condition_is_false():
    assert count_cells({RECIPES[0]: MIXED}) == CellCounts(total=4, identical=1, silent=1)


def test_unrecoverable_cell_fails():
    results = {RECIPES[0]: EXACT | {"faults": [cell | {"recoverable": "False"} for cell in EXACT["faults"]]}}
    assert count_cells(results) == CellCounts(total=4, identical=0, silent=0)
    assert format_page(results).count("**Failed** (Memory, Recoverable is False)") == 4


@pytest.mark.parametrize(
    ("fault", "job", "outcome"),
    [
        ("kill", Run(True, [23, 28], {"w": "a"}), CONTINUED),
        ("kill", Run(True, [23, 3, 28], {"w": "a"}), CONTINUED),
        ("kill", Run(True, [23, 3, 48], {"w": "a"}), "Went back"),
        ("stop", Run(True, [26, 24], {"w": "a"}), CONTINUED),
        ("stop", Run(True, [24, 28], {"w": "a"}), "Went back"),
        ("stop", Run(True, [48], {"w": "a"}), "Not interrupted"),
        ("kill", Run(True, [23, 28], {"w": "b"}, "Unknown"), WRONG),
        ("kill", Run(False, [23], {}), "Failed"),
    ],
)
def test_first_try_must_continue_with_the_same_weights(fault, job, outcome):
    assert judge_job(job, Run(True, [48], {"w": "a"}), fault) == outcome

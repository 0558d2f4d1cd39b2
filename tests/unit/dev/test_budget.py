from dev.cluster import budget
from dev.cluster.versions import CLUSTER_TOOLS, USER_TOOLS

EVERYTHING = (*CLUSTER_TOOLS, *USER_TOOLS)


def test_total_stays_within_25_gigabytes():
    assert budget.VENV_MEGABYTES + budget.needed_megabytes(EVERYTHING, images_built=False, variant="cuda") <= 25_000


def test_existing_tools_and_images_are_not_counted():
    first = budget.needed_megabytes(EVERYTHING, images_built=False)
    assert budget.needed_megabytes((), images_built=False) < first
    assert budget.needed_megabytes((), images_built=True) == budget.STATE_MEGABYTES


def test_build_cache_is_freed_before_images():
    compiling = sum(tool.megabytes for tool in EVERYTHING)
    assert budget.needed_megabytes(EVERYTHING, images_built=True) == compiling + budget.STATE_MEGABYTES
    images = budget.needed_megabytes((), images_built=False, variant="cuda")
    assert budget.needed_megabytes(EVERYTHING, images_built=False, variant="cuda") == images + budget.TOOLS_MEGABYTES


def test_enough_space_has_no_message():
    assert budget.describe_shortage(30_000, 20_000, "/cache") is None


def test_shortage_message_has_sizes_and_advice():
    text = budget.describe_shortage(5_000, 20_000, "/cache")
    assert text is not None
    assert "20.0 GB" in text
    assert "5.0 GB" in text
    assert "DISTTRAIN_CACHE" in text

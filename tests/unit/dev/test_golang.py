import pytest

from dev.cluster.golang import is_new_enough


@pytest.mark.parametrize(
    ("line", "enough"),
    [
        ("go version go1.27.5 linux/amd64", True),
        ("go version go1.28rc1 linux/arm64", True),
        ("go version go2.0 linux/amd64", True),
        ("go version go1.26.8 linux/amd64", False),
        ("go version devel", False),
    ],
)
def test_is_new_enough(line, enough):
    assert is_new_enough(line) is enough

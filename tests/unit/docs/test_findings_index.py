import re

from dev.access import REPOSITORY


def test_index_lists_each_finding_once() -> None:
    index = REPOSITORY / "findings" / "README.md"
    listed = re.findall(r"^\|.*\]\((.+)\) \|$", index.read_text(), re.MULTILINE)
    assert sorted(listed) == sorted(file.name for file in index.parent.glob("[!._]*") if file != index)

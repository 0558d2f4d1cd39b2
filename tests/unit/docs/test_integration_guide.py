"""The guide to integrations shows the code that is tested."""

from support.documentation import DOCS, ROOT, read_marked_blocks


def test_guide_quotes_toy_integration():
    source = (ROOT / "tests/support/scripts/toy_integration.py").read_text()
    assert read_marked_blocks(DOCS / "development" / "extending.md")["client"] in source

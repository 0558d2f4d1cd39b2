"""The guide to integrations shows the code that is tested."""

from support.documentation import DOCS, ROOT, list_code_blocks


def test_guide_quotes_toy_integration():
    source = (ROOT / "tests/support/scripts/toy_integration.py").read_text()
    framework, client, install, _ = list_code_blocks(DOCS / "guides/integrations.md", "python")
    assert [block for block in (framework, client, install) if block not in source] == []

"""Formats sizes for messages."""


def format_size(size: float) -> str:
    """Format a number of bytes with at most one decimal, as in `12.5 MiB` or `2 GiB`."""
    for unit, factor in (("TiB", 2**40), ("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10)):
        if size >= factor:
            return f"{round(size / factor, 1):g} {unit}"
    return f"{size:.0f} B"

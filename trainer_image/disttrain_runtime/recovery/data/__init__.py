"""Returns a data loader to its position after a recovery, and verifies that position. Start with `recorder`."""

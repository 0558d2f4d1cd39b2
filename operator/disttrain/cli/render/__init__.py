"""Text that the CLI prints."""

"""Functions that turn jobs and their status into the text that the CLI prints."""

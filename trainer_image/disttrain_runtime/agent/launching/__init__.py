"""Prepares the start of a process: its command line, environment, ports and working directory."""

"""The group of workers: its members and their nodes, what they report, and how they start and stop."""

"""Forms and checks the next group after a failure, a resize or an upgrade. Start at `restart.py`."""

"""Finds failures and hangs, locates the fault behind them, and chooses the response. Start at `escalation.py`."""

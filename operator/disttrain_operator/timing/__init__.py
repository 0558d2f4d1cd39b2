"""The operator's clock, and the timers and rate limits that it keeps in memory."""

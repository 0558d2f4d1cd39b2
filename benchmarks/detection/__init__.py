"""Counts the wrong recoveries that `RecoveryExact` misses, and the right ones that it calls False."""

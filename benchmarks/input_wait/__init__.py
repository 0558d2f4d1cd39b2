"""Counts wrong and missing `InputBound` warnings."""

"""Counts the optimizers whose copy trains differently without a report."""

"""Compares each strategy with its traffic formula and a plain PyTorch baseline. See README.md."""

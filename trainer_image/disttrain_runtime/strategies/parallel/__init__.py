"""Parallel plans, which place a model on the ranks of one replica."""

"""Nested state as JSON and named tensors, without pickle. Checkpoints and transfers between ranks both use it."""

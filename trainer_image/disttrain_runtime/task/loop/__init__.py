"""The built-in training loop for a `Task`: data order, evaluation and the link between strategy and recovery."""

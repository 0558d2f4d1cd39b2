"""In-process recovery from the loss of a rank."""

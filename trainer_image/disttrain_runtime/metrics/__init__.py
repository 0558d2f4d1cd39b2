"""Training metrics and progress reports."""

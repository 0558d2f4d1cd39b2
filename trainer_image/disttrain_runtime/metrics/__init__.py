"""What a rank measures and reports: progress for the agent and the log, stragglers, and the metrics history."""

"""What the operator publishes about itself and its jobs: metrics, health probes and logs."""

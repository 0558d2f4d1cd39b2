"""What snapshots cost without a failure, and what a failure then costs. See README.md."""

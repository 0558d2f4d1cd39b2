"""The agent: PID 1 of a worker pod. It starts and monitors the ranks, and reports to the operator.

It never imports torch. Start reading at `app`, which connects the parts:

- `state_machine` decides what to do. It is pure, as are `reports`, `launch` and `diagnosis`.
- `machine_runner` keeps its state and applies the events.
- `operator_link` receives assignments and sends reports.
- `group_starter`, `supervisor` and `forkserver` start, signal and reap processes.
- `rank_events` receives their output, messages and exits.
- `storage` keeps the job's directory on a volume or in a bucket.
- `watchdog` detects hung ranks, and `diagnosis` explains why a rank exited.
- `output` writes the pod's log.
"""

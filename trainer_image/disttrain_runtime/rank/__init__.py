"""This process as a rank of a job, whatever it trains.

- `runtime`: the configuration, the process group, SIGTERM, and the exit after a failure.
- `connection`, `reporting`: the messages to the agent.
- `heartbeat`, `exit_state`: the state that the agent reads from shared memory. The agent imports them, so they need no
  torch.
- `progress`, `step_timer`, `straggler`: the step, the loss and the speed of the group.
- `checks`: the state that a recovery has verified or could not restore.
- `features`: turns an error in a feature into a logged and reported "feature off".
- `import_hooks`: attaches a feature when the program imports a module.
"""

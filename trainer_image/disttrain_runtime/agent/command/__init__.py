"""Runs a job's command so that it forms one process group, whatever its launch line is.

- `program`: decides how often the command runs, and how the agent handles a launcher.
- `controller`: takes the place of the launchers that the command reaches.
- `group_check`: judges whether the processes have formed the job's group.
- `server`: the socket on which those processes reach the agent.
- `shims`: keeps the instrumentation attached when a shell script overwrites PYTHONPATH.

`instrumentation.launch` is the counterpart in the command's processes. See docs/design/0034-launchers.md.
"""

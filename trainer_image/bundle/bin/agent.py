"""Starts the agent. Unlike `python -m`, a script keeps the user's working directory off the agent's import path."""

import sys

# Images often turn bytecode off, but ranks and helper processes start faster if they find it in the bundle.
sys.dont_write_bytecode = False

if __name__ == "__main__":
    from disttrain_runtime.agent.bootstrap import main

    main()

"""The user-facing packages of disttrain: API models, the Python SDK and the command line."""

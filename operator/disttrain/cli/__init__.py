"""The command line, installed as `disttrain` and as the plugin `kubectl disttrain`.

Commands call the SDK and render its results. They import rich, pydantic and the SDK inside their functions, so that
`--help` starts quickly. The docstring of each command function is its help text.
"""

"""Times what a user calls through each interface, beside the tool that the user would otherwise take."""

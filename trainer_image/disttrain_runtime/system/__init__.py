"""Operating system and threading utilities."""

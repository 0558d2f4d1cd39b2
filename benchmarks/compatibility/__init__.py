"""Runs `disttrain verify` on recipes for real libraries, and generates `docs/compatibility.md`.

To add a recipe, put a script in `recipes/` and list it in `catalog.RECIPES`. It must finish within 20 steps on two
ranks, download nothing and write only to relative paths.
"""

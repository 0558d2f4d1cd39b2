"""Finds a program's training loops while its files are compiled, and lets them report to `integrations.loops`.

- `loading`: passes the source of a script or of an imported module through `rewrite`.
- `rewrite`: chooses the loops, and adds calls to them. All statements keep their lines.
- `imports`: finds the functions of the program's other files that step an optimizer.
- `marks`: the targets of the added calls.

Nothing here imports torch, because it runs before the program does.
"""

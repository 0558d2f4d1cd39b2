"""Returns the script's files to the restored step. See docs/design/0067-script-files.md.

    torch.save(model.state_dict(), f"best-{epoch}.pt")
    os.remove(previous)  # A repeated step must find this file again.

Each snapshot and checkpoint has a numbered *mark*. Before the first change to a path after a mark, a rank records which
file the path was. The oldest such entry from a mark on therefore describes the path at that mark.

- `calls`: wraps the functions that change files.
- `tracker`: follows a training call, and decides which changes to record.
- `undo_log`, `places`: the entries and their backups, and where they are kept.
- `restore`: applies the entries.
"""

"""Lets a script's set-up, which is its code before training, run again. See docs/design/0067-script-files.md.

This script works once, but each marked line would harm or prevent a restart without the named modules:

    out = Path("runs", time.strftime("%Y%m%d-%H%M%S"))    # folders
    if out.exists():                                      # probes, refusals
        sys.exit("the output folder exists")
    shutil.rmtree("samples", ignore_errors=True)          # cleared
    train_set, test_set = random_split(data, [0.9, 0.1])  # seeds

- `record`: the record that a rank's first start leaves for the later ones.
- `seeds`: later starts draw the same random numbers until training begins.
- `probes`, `refusals`: a check that refuses the job's own output folder does not see it.
- `cleared`: files that the set-up removes or empties are kept, and put back if training continues.
- `folders`: a folder with a new date or number becomes a link to the first one.
"""

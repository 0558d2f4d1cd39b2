# Searches for the best learning rate. Run `disttrain tune -f tune.yaml`; see docs/client.md.
name: digits
metric: accuracy
mode: max
trials: 6
parallel: 2
parameters:
  lr: {low: 0.0005, high: 0.05, log: true}
prune: {startupTrials: 2, warmupSteps: 150}
job: job.yaml

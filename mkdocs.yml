# The documentation site. `make docs` builds it into build/site, and `make docs-serve` serves it.
site_name: disttrain
site_description: A Kubernetes operator that keeps PyTorch training running
site_dir: build/site
use_directory_urls: false  # The site can then be opened from the disk.
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks: [dev/docs/repository_links.py]
plugins: [search]
extra_css: [stylesheets/extra.css]

theme:
  name: material
  font: false  # Web fonts would be loaded from another host.
  features: [content.code.copy, navigation.footer, navigation.tabs, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

# Only syntax that GitHub renders too.
markdown_extensions:
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # The same anchors as on GitHub.
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format }

not_in_nav: |
  /design/0*.md

nav:
  - Get started:
      - Overview: README.md
      - Quickstart: quickstart.md
      - Installation: guides/install.md
      - Platforms:
          - Amazon EKS: platforms/eks.md
          - GKE: platforms/gke.md
          - OpenShift: platforms/openshift.md
      - Comparison: comparison.md
      - Migrate:
          - From torchrun: migrate/torchrun.md
          - From PyTorchJob: migrate/pytorchjob.md
          - From TrainJob: migrate/trainjob.md
  - Guides:
      - Your code:
          - Hugging Face Trainer: guides/transformers.md
          - Lightning: guides/lightning.md
          - Your own loop: guides/own-loops.md
          - Any other trainer: guides/protect.md
          - Any other script: guides/scripts.md
          - Tasks: guides/task.md
          - FSDP and DeepSpeed: guides/sharded-models.md
          - Slow networks: guides/slow-network.md
          - Large models: guides/large-models.md
          - Training recipes: guides/recipes.md
          - Streams: guides/streams.md
          - The data position: guides/data-position.md
      - Run:
          - Run a script: guides/run.md
          - Without a cluster: guides/local.md
          - From Python: guides/sdk.md
          - Code from git or a ConfigMap: guides/source.md
          - Your own image: guides/images.md
          - Customize the pods: guides/pods.md
          - A reward or inference server: guides/servers.md
          - Launch lines: guides/launch.md
          - Run a job again: guides/rerun.md
          - Hyperparameter search: guides/tune.md
          - In a pipeline: guides/pipelines.md
      - Observe:
          - Get the results: guides/results.md
          - Dashboard: guides/dashboard.md
          - Manage jobs: guides/jobs.md
          - Evaluation and metrics: guides/evaluation.md
          - Prometheus and Grafana: guides/monitoring.md
      - Recover:
          - Failure recovery: guides/recovery.md
          - Hangs, NaN and bad nodes: guides/faults.md
          - Snapshots: guides/snapshots.md
          - Verify your script: guides/verify.md
          - Tested libraries: compatibility.md
          - Preflight checks: guides/preflight.md
          - Exact recovery: guides/exact-recovery.md
      - Examples:
          - All examples: examples/README.md
          - Digits: examples/digits.md
          - Language: examples/language.md
          - Speech: examples/speech.md
          - Fine-tune GPT-2: examples/finetune_gpt2.md
          - Fine-tune Whisper: examples/finetune_whisper.md
  - Administration:
      - Overview: admin/README.md
      - Pods: admin/pods.md
      - Runtimes: admin/runtimes.md
      - GPUs: admin/gpus.md
      - Kueue: admin/kueue.md
      - Gang scheduling: admin/gangs.md
      - Tenants: admin/tenants.md
      - Scale: admin/scale.md
      - Upgrades: admin/upgrades.md
      - GitOps and backups: admin/gitops.md
  - Strategies:
      - Overview: strategies/README.md
      - Hub models: strategies/models.md
      - Parallelism:
          - strategies/fsdp.md
          - strategies/tensor.md
          - strategies/pipeline.md
      - Synchronization:
          - strategies/parameter-server.md
          - strategies/local-training.md
          - strategies/model-averaging.md
          - strategies/diloco.md
          - strategies/async-ring.md
          - strategies/round-robin.md
          - strategies/gossip.md
          - strategies/adding-one.md
      - strategies/compression.md
      - strategies/privacy.md
  - Troubleshooting: troubleshooting.md
  - Reference:
      - reference/cli.md
      - reference/crd.md
      - reference/trainruntime.md
      - reference/sdk.md
      - reference/functions.md
      - reference/runtime.md
      - reference/chart.md
      - reference/metrics.md
      - reference/local-cluster.md
      - reference/checkpoints.md
      - reference/caches.md
      - reference/failures.md
      - reference/background-snapshots.md
      - reference/damaged-state.md
      - reference/kai.md
      - reference/pod-replacement.md
      - reference/recovery-limits.md
      - reference/step-times.md
      - reference/set-up.md
      - reference/repeated-files.md
      - reference/library-objects.md
      - reference/replaced-functions.md
      - reference/public-programs.md
      - reference/strategies.md
      - glossary.md
  - Project:
      - architecture.md
      - benchmarks/README.md
      - benchmarks/large-jobs.md
      - benchmarks/repeated-steps.md
      - Design records: design/README.md
      - Security: repository/SECURITY.md
      - Contributing: repository/CONTRIBUTING.md
      - guides/local-cluster.md
      - guides/integrations.md
      - guides/simulated-gpu.md
      - guides/releasing.md
      - benchmarks/targets.md
      - Changelog: repository/CHANGELOG.md

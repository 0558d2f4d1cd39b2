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
  - Overview: README.md
  - ML engineer:
      - quickstart.md
      - guides/run.md
      - guides/verify.md
      - guides/jobs.md
      - guides/recovery.md
      - guides/results.md
  - Administrator:
      - guides/install.md
      - admin/gpus.md
      - admin/tenants.md
      - admin/runtimes.md
      - admin/gangs.md
      - guides/monitoring.md
      - admin/upgrades.md
  - Contributor:
      - architecture.md
      - Contributing: repository/CONTRIBUTING.md
      - guides/local-cluster.md
      - Design records: design/README.md
  - Topics:
      - Your code:
          - guides/transformers.md
          - guides/own-loops.md
          - guides/protect.md
          - guides/scripts.md
          - guides/sharded-models.md
          - guides/slow-network.md
          - guides/spot-nodes.md
          - examples/README.md
      - Starting jobs:
          - guides/local.md
          - guides/sdk.md
          - guides/images.md
          - guides/launch.md
          - guides/pods.md
          - guides/servers.md
          - guides/rerun.md
          - guides/pipelines.md
      - Recovery:
          - guides/snapshots.md
          - guides/exact-recovery.md
          - guides/preflight.md
      - Tasks:
          - guides/task.md
          - guides/evaluation.md
          - guides/large-models.md
          - guides/tune.md
      - Strategies:
          - strategies/README.md
          - strategies/models.md
          - strategies/fsdp.md
          - strategies/tensor.md
          - strategies/pipeline.md
          - strategies/parameter-server.md
          - strategies/local-training.md
          - strategies/diloco.md
          - strategies/compression.md
          - strategies/privacy.md
      - Migration:
          - comparison.md
          - migrate/torchrun.md
          - migrate/pytorchjob.md
          - migrate/trainjob.md
      - Clusters:
          - admin/platforms.md
          - admin/pods.md
          - admin/kueue.md
          - reference/kai.md
          - reference/volcano.md
          - reference/karpenter.md
          - admin/scale.md
          - admin/gitops.md
          - Security: repository/SECURITY.md
      - Development:
          - guides/integrations.md
          - strategies/adding-one.md
          - guides/simulated-gpu.md
          - reference/local-cluster.md
          - guides/releasing.md
  - Reference:
      - troubleshooting.md
      - glossary.md
      - Changelog: repository/CHANGELOG.md
      - Interfaces:
          - reference/cli.md
          - reference/crd.md
          - reference/trainruntime.md
          - reference/sdk.md
          - reference/runtime.md
          - reference/chart.md
          - reference/metrics.md
      - Behavior and limits:
          - reference/defaults.md
          - reference/recovery-limits.md
          - reference/checkpoints.md
          - reference/failures.md
          - reference/damaged-state.md
          - reference/step-times.md
          - reference/pod-replacement.md
          - reference/background-snapshots.md
          - reference/data-position.md
          - reference/set-up.md
          - reference/repeated-files.md
          - reference/library-objects.md
          - reference/caches.md
          - reference/replaced-functions.md
          - reference/strategies.md
          - reference/epsilon.md
      - Test results:
          - compatibility.md
          - benchmarks/README.md
          - benchmarks/large-jobs.md
          - benchmarks/repeated-steps.md

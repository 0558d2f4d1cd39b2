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
  - User guide:
      - quickstart.md
      - concepts.md
      - jobs.md
      - scripts.md
      - inputs-and-outputs.md
      - checkpoints.md
      - recovery.md
      - update.md
      - elastic.md
      - client.md
      - Training strategies:
          - training/task.md
          - training/parallelism.md
          - training/synchronization.md
          - training/privacy.md
      - Examples: repository/examples/README.md
      - migrate.md
      - troubleshooting.md
  - Administration:
      - admin/install.md
      - admin/upgrades.md
      - admin/tenants.md
      - admin/scheduling.md
      - admin/monitoring.md
      - Security: repository/SECURITY.md
  - Reference:
      - Behavior:
          - reference/defaults.md
          - reference/limits.md
          - reference/failures.md
          - reference/replaced-functions.md
      - Interfaces:
          - reference/crd.md
          - reference/trainruntime.md
          - reference/chart.md
          - reference/cli.md
          - reference/sdk.md
          - reference/runtime.md
      - Results:
          - benchmarks.md
          - compatibility.md
          - comparison.md
      - Changelog: repository/CHANGELOG.md
  - Development:
      - development/architecture.md
      - Contributing: repository/CONTRIBUTING.md
      - development/testing.md
      - development/extending.md
      - Design records: design/README.md

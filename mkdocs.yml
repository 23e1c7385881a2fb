# The documentation site: `make docs` builds it into site/, without a network.
site_name: p2pfl
site_description: >-
  Federated learning without a server: your devices find each other, and train one model together.
copyright: Apache-2.0
strict: true
# pages end in .html, so that site/index.html can be opened from a disk
use_directory_urls: false
exclude_docs: |
  *.py
  recovery.toml

nav:
  - Home: index.md
  - Start:
      - 1. Installation: install.md
      - 2. Nodes on a LAN: first-task.md
      - 3. Your training loop in gossip: training-loop.md
      - 4. Your script on three devices, by epochs: three-devices.md
      - 5. A node in an async application: service.md
      - 6. Which model you get: results.md
      - 7. Scenario scripts: scripts.md
      - 8. Tests with churn: testing.md
  - Concepts:
      - How a node works: node.md
      - Churn: churn.md
      - Choose a way to train: modes.md
      - Glossary: glossary.md
  - Train:
      - Task files: models.md
      - A run by epochs: epochs.md
      - Decide together: together.md
  - Operate:
      - Operate a swarm: operate.md
      - Deployment: deployment.md
      - Across sites: across-sites.md
      - Watch a run: monitoring.md
      - Troubleshooting: troubleshooting.md
      - Upgrading: upgrading.md
  - Simulate:
      - Scenarios and the simulator: scenarios.md
      - Rehearse your own script: programs.md
  - Protect:
      - Keys: keys.md
      - Differential privacy: privacy.md
      - Robustness: robustness.md
      - Threat model: security.md
  - Design:
      - Protocol: protocol.md
      - Protocol of runs by epochs: protocol-epochs.md
      - The update rule: optimizer.md
      - Benchmarks: benchmarks.md
      - Extending: extending.md
      - Contributing: contributing.md
  - Reference:
      - Configuration: configuration.md
      - Scenario keys: scenario-keys.md
      - Command line: reference/cli.md
      - Python: reference/python.md
      - Learning in Python: reference/learning.md
      - Changelog: changelog.md
  - Tables, studies and sums:
      - Tutorial: tutorial.md
      - Prepare your data: data.md
      - Run a study: study.md
      - Read the report: report.md
      - Use the model: predictions.md
      - Secure sums: sums.md
      - Tables and their statistics: tables.md
      - Images and text: media.md

theme:
  name: material
  # nothing is fetched from elsewhere: system fonts, icons drawn into the page
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.top
    - toc.follow
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      accent: indigo
      toggle:
        icon: material/weather-night
        name: Dark
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      accent: indigo
      toggle:
        icon: material/weather-sunny
        name: Light

hooks:
  - docs/hooks.py

extra:
  # in place of the one that the offline plugin would fetch
  polyfills:
    - assets/iframe-worker.js
  generator: false

plugins:
  - search
  - offline
  - mkdocstrings:
      default_handler: python
      # no inventory of other projects: a build asks nobody
      enable_inventory: false
      handlers:
        python:
          inventories: []
          options:
            docstring_style: google
            # one entry may describe several arguments ("x, y: ...")
            docstring_options:
              warn_unknown_params: false
              warn_missing_types: false
            docstring_section_style: list
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_root_full_path: true
            show_source: false
            show_symbol_type_heading: true
            line_length: 92

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  nav:
    omitted_files: warn
    not_found: warn
    absolute_links: warn
  links:
    not_found: warn
    anchors: warn
    absolute_links: warn
    unrecognized_links: warn

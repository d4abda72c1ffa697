site_name: Gossamer
site_description: Decentralized, gossip-based data-parallel training
strict: true

nav:
  - Start:
      - index.md
      - guides/installation.md
      - concepts/benchmark.md
  - The three uses:
      - guides/topology-file.md
      - guides/infiniband.md
      - guides/experiments.md
  - Your script:
      - guides/migrating-from-ddp.md
      - reference/python.md
      - guides/frameworks.md
      - guides/large-models.md
      - guides/cpp.md
  - Your job:
      - reference/checkpoints.md
      - reference/monitoring.md
      - concepts/how-the-default-works.md
  - Your machines:
      - reference/clusters.md
      - guides/sites.md
      - guides/unreliable-machines.md
      - guides/unequal-machines.md
      - concepts/security.md
  - Research:
      - reference/topologies.md
      - concepts/algorithms.md
      - reference/simulator.md
      - guides/extending.md
  - Reference:
      - reference/api.md
      - C++ API: cpp-api/index.html
      - reference/commands.md
      - reference/configuration.md
      - reference/stability.md
      - CHANGELOG.md
  - Development:
      - CONTRIBUTING.md
      - development/architecture.md

# Other pages link to these files of the source tree.
not_in_nav: |
  /examples/
  PROTOCOL.md
  FORMAT.md

theme:
  name: material
  font: false  # the site must work without internet access
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.arithmatex:  # only marks the equations; tools/mkdocs_hooks.py converts them
      generic: true
      inline_syntax: [dollar]
      block_syntax: [dollar]
  - pymdownx.superfences
  - toc:
      permalink: true

hooks:
  - tools/mkdocs_hooks.py

plugins:
  - search

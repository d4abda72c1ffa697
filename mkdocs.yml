site_name: Gossamer
site_description: Decentralized, gossip-based data-parallel training
strict: true

nav:
  - Home: index.md
  - concepts/when-to-use.md
  - guides/installation.md
  - Guides:
      - guides/tutorial-pytorch.md
      - guides/migrating-from-ddp.md
      - guides/frameworks.md
      - guides/topology-file.md
      - guides/infiniband.md
      - guides/sites.md
      - guides/large-models.md
      - guides/unreliable-machines.md
      - guides/unequal-machines.md
      - guides/experiments.md
      - guides/cpp.md
  - API reference:
      - reference/api.md
      - C++ API: cpp-api/index.html
      - reference/commands.md
      - reference/configuration.md
  - Training reference:
      - reference/python.md
      - concepts/differences-from-ddp.md
      - reference/optimizers.md
      - concepts/update-rule.md
      - concepts/slow-links.md
      - reference/integrations.md
      - reference/sharding.md
      - reference/checkpoints.md
      - concepts/fault-tolerance.md
      - concepts/returning-peers.md
      - concepts/stragglers.md
      - reference/monitoring.md
  - Cluster reference:
      - reference/clusters.md
      - reference/gpu.md
      - concepts/memory.md
      - reference/transports.md
      - concepts/security.md
  - Research reference:
      - concepts/algorithms.md
      - reference/topologies.md
      - concepts/compression.md
      - reference/simulator.md
      - reference/sweep.md
      - guides/extending.md
      - reference/tasks-and-data.md
      - Topology notebook: examples/torch/topologies.md
      - concepts/benchmark.md
      - concepts/survey.md
  - Development:
      - CONTRIBUTING.md
      - development/architecture.md
      - development/testing.md
      - development/control-plane.md
      - development/kernels.md
      - Wire protocol: gossip/PROTOCOL.md
      - CHANGELOG.md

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

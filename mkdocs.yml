site_name: Gossamer
site_description: Decentralized, gossip-based data-parallel training
strict: true

nav:
  - Home: index.md
  - when-to-use.md
  - installation.md
  - Guides:
      - tutorial-pytorch.md
      - migrating-from-ddp.md
      - frameworks.md
      - topology-file.md
      - infiniband.md
      - sites.md
      - large-models.md
      - unreliable-machines.md
      - unequal-machines.md
      - experiments.md
      - cpp.md
  - API reference:
      - api.md
      - C++ API: cpp-api/index.html
      - commands.md
      - configuration.md
  - Training reference:
      - python.md
      - differences-from-ddp.md
      - optimizers.md
      - update-rule.md
      - slow-links.md
      - integrations.md
      - sharding.md
      - checkpoints.md
      - fault-tolerance.md
      - returning-peers.md
      - stragglers.md
      - monitoring.md
  - Cluster reference:
      - clusters.md
      - gpu.md
      - memory.md
      - transports.md
      - security.md
  - Research reference:
      - algorithms.md
      - topologies.md
      - compression.md
      - simulator.md
      - sweep.md
      - extending.md
      - tasks-and-data.md
      - Topology notebook: examples/torch/topologies.md
      - benchmark.md
      - survey.md
  - Development:
      - CONTRIBUTING.md
      - architecture.md
      - testing.md
      - control-plane.md
      - kernels.md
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
  - pymdownx.superfences
  - toc:
      permalink: true

hooks:
  - tools/mkdocs_hooks.py

plugins:
  - search

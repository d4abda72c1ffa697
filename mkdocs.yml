site_name: Gossamer
site_description: Decentralized, gossip-based data-parallel training
strict: true

nav:
  - Home: index.md
  - Guides:
      - guides/installation.md
      - guides/tutorial-pytorch.md
      - guides/fine-tuning.md
      - guides/migrating-from-ddp.md
      - guides/frameworks.md
      - guides/topology-file.md
      - guides/infiniband.md
      - guides/sites.md
      - guides/large-models.md
      - guides/unreliable-machines.md
      - guides/unequal-machines.md
      - guides/experiments.md
      - Topology notebook: examples/torch/topologies.md
      - guides/extending.md
      - guides/cpp.md
      - guides/troubleshooting.md
  - Concepts:
      - concepts/when-to-use.md
      - concepts/how-the-default-works.md
      - concepts/differences-from-ddp.md
      - concepts/update-rule.md
      - concepts/slow-links.md
      - concepts/fault-tolerance.md
      - concepts/returning-peers.md
      - concepts/stragglers.md
      - concepts/memory.md
      - concepts/security.md
      - concepts/algorithms.md
      - concepts/compression.md
      - concepts/benchmark.md
      - concepts/survey.md
  - Reference:
      - reference/glossary.md
      - reference/api.md
      - C++ API: cpp-api/index.html
      - reference/commands.md
      - reference/configuration.md
      - reference/stability.md
      - Training:
          - reference/python.md
          - reference/optimizers.md
          - reference/integrations.md
          - reference/sharding.md
          - reference/checkpoints.md
          - reference/monitoring.md
      - Clusters:
          - reference/clusters.md
          - reference/gpu.md
          - reference/transports.md
      - Experiments:
          - reference/topologies.md
          - reference/simulator.md
          - reference/sweep.md
          - reference/tasks-and-data.md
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

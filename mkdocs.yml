site_name: Gossamer
site_description: Decentralized, gossip-based data-parallel training
strict: true

nav:
  - Home: index.md
  - Installation: installation.md
  - Tutorials:
      - Train a PyTorch model: tutorial-pytorch.md
      - Compare algorithms: tutorial-comparison.md
      - Compare topologies in a notebook: examples/torch/topologies.md
  - How-to guides:
      - python.md
      - migrating-from-ddp.md
      - frameworks.md
      - differences-from-ddp.md
      - optimizers.md
      - update-rule.md
      - clusters.md
      - sites.md
      - gpu.md
      - large-models.md
      - checkpoints.md
      - fault-tolerance.md
      - stragglers.md
      - monitoring.md
      - sweep.md
      - simulator.md
      - cpp.md
      - extending.md
  - Concepts:
      - when-to-use.md
      - algorithms.md
      - topologies.md
      - compression.md
      - memory.md
      - security.md
      - architecture.md
      - transports.md
  - Reference:
      - api.md
      - C++ API: cpp-api/index.html
      - commands.md
      - configuration.md
      - tasks-and-data.md
      - Wire protocol: gossip/PROTOCOL.md
      - benchmark.md
      - survey.md
  - Development:
      - CONTRIBUTING.md
      - testing.md
      - control-plane.md
      - kernels.md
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
  - mkdocstrings:
      handlers:
        python:
          paths: [python]
          options:
            allow_inspection: false  # parse the sources, so that the site builds without compiling
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_source: false

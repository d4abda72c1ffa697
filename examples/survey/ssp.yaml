# Stale-synchronous parallel (Ho et al., NeurIPS 2013): staleness is bounded by two rounds. A complete graph
# replaces the parameter server.
base: task.yaml
algorithm: d-psgd
topology: {family: complete}
synchronization: {mode: stale, stale: 2}

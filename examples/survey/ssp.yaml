# Stale-synchronous parallel (Ho et al., NeurIPS 2013): no peer is more than two rounds ahead. Without a server, so on a
# complete graph.
base: task.yaml
algorithm: d-psgd
topology: {family: complete}
synchronization: {mode: stale, stale: 2}

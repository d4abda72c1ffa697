# ClippedGossip (He, Karimireddy and Jaggi 2022, arXiv 2202.01545): clips each neighbour's influence for
# Byzantine robustness.
base: task.yaml
algorithm: clipped-gossip

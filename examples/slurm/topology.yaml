# Ranks 0-3 and 4-7 each share a leaf switch. Two rounds average exactly within each switch. In the third,
# only one pair crosses the spine, so the uplinks are never oversubscribed. This file names no hosts, so it runs
# on any eight nodes, but fits the switches only if Slurm numbers the tasks that way.
name: two switches
peers: 8
schedule:
  - edges: [[0, 1], [2, 3], [4, 5], [6, 7]]
  - edges: [[0, 2], [1, 3], [4, 6], [5, 7]]
  - edges: [[0, 4], [1, 2], [5, 6]]

# Gossiping SGD (Jin et al. 2016, arXiv 1611.04581): asynchronous averaging with any other peer.
base: task.yaml
algorithm: ad-psgd
topology: {family: complete}

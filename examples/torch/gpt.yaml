# Sends 4 bits per parameter to one neighbour per round.
algorithm: choco-sgd
topology: {family: one-peer-hypercube, peers: 4}
compression: {codec: qsgd, bits: 4}

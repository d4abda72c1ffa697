# Top-k SGD (Aji and Heafield 2017; Stich et al., NeurIPS 2018): sends the largest 1 % of the gradient
# elements.
base: task.yaml
algorithm: all-gather
compression: {codec: top-k, ratio: 0.01}
mixing: {momentum: 0}

# QSGD (Alistarh et al., NeurIPS 2017): 4-bit gradient quantization.
base: task.yaml
algorithm: all-gather
compression: {codec: qsgd, bits: 4}
mixing: {momentum: 0}

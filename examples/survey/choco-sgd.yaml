# CHOCO-SGD (Koloskova et al., ICLR 2020): model differences compressed to one bit per parameter.
base: task.yaml
algorithm: choco-sgd
compression: {codec: sign}

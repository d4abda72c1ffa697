# DeepSqueeze (Tang et al. 2019, arXiv 1907.07346): compressed models with error feedback.
base: task.yaml
algorithm: deep-squeeze
compression: {codec: qsgd, bits: 8}

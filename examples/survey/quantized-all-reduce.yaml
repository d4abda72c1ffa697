# All-reduce with 4-bit payloads. Unlike with QSGD's all-gather, traffic does not grow with the peer count.
base: task.yaml
algorithm: all-reduce
compression: {codec: qsgd, bits: 4}

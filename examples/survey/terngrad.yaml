# TernGrad (Wen et al., NeurIPS 2017): ternary gradient quantization.
base: task.yaml
algorithm: all-gather
compression: {codec: terngrad}
mixing: {momentum: 0}

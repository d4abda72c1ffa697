# PowerSGD (Vogels, Karimireddy and Jaggi, NeurIPS 2019): low-rank gradient compression.
base: task.yaml
algorithm: all-gather
compression: {codec: low-rank, rank: 2}
mixing: {momentum: 0}

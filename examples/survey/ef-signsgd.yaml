# EF-signSGD (Karimireddy et al., ICML 2019): gradient signs with error feedback. See also 1-bit SGD (Seide et
# al. 2014).
base: task.yaml
algorithm: all-gather
compression: {codec: sign}
mixing: {momentum: 0}

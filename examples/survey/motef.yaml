# MoTEF (Islamov, Gao and Stich, ICLR 2025): BEER with momentum tracking to reduce variance.
base: task.yaml
algorithm: motef

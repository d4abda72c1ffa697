# Moniqua (Lu and De Sa, ICML 2020): quantizes models modulo a bound on the consensus distance.
base: task.yaml
algorithm: moniqua

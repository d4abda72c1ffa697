# Compares every method in the survey, with the same optimizer search space. See docs/concepts/algorithms.md.
base: task.yaml          # --base fashion.yaml: Fashion-MNIST
budget: {steps: 240}
points: 4
seeds: 3
grid:
  peers: [16]
  method:
    No communication: no-communication.yaml
    # synchronization
    All-reduce: all-reduce.yaml
    Backup workers: backup-workers.yaml
    SSP: ssp.yaml
    Hop: hop.yaml
    Downpour SGD: downpour-sgd.yaml
    Elastic averaging: elastic-averaging.yaml
    Local SGD: local-sgd.yaml
    Post-local SGD: post-local-sgd.yaml
    Cooperative SGD: cooperative-sgd.yaml
    PD-SGD: pd-sgd.yaml
    SlowMo: slowmo.yaml
    Gossip-PGA: gossip-pga.yaml
    DiLoCo: diloco.yaml
    NoLoCo: noloco.yaml
    # architecture: gossip
    D-PSGD: d-psgd.yaml
    One-peer exponential: one-peer-exponential.yaml
    Static exponential: static-exponential.yaml
    Base graph: base-graph.yaml
    EquiTopo: equitopo.yaml
    MATCHA: matcha.yaml
    SwarmSGD: swarm-sgd.yaml
    Epidemic learning: epidemic-learning.yaml
    Moshpit SGD: moshpit-sgd.yaml
    Prague: prague.yaml
    AD-PSGD: ad-psgd.yaml
    Gossiping SGD: gossiping-sgd.yaml
    GoSGD: gosgd.yaml
    SGP: sgp.yaml
    Overlap SGP: osgp.yaml
    RelaySGD: relay-sgd.yaml
    D2: d2.yaml
    Gradient tracking: gradient-tracking.yaml
    QG-DSGDm: qg-dsgdm.yaml
    DecentLaM: decentlam.yaml
    GossipGraD: gossipgrad.yaml
    ClippedGossip: clipped-gossip.yaml
    # model compression
    CHOCO-SGD: choco-sgd.yaml
    AdaGossip: ada-gossip.yaml
    DCD-PSGD: dcd-psgd.yaml
    ECD-PSGD: ecd-psgd.yaml
    DeepSqueeze: deep-squeeze.yaml
    Moniqua: moniqua.yaml
    PowerGossip: power-gossip.yaml
    SAPS-PSGD: saps-psgd.yaml
    BEER: beer.yaml
    MoTEF: motef.yaml
    # gradient compression
    QSGD: {base: qsgd.yaml, tune: {mixing.momentum: [0, 0.9]}}
    4-bit all-reduce: quantized-all-reduce.yaml
    TernGrad: {base: terngrad.yaml, tune: {mixing.momentum: [0, 0.9]}}
    Natural compression: {base: natural-compression.yaml, tune: {mixing.momentum: [0, 0.9]}}
    EF-signSGD: {base: ef-signsgd.yaml, tune: {mixing.momentum: [0, 0.9]}}
    Top-k SGD: {base: top-k-sgd.yaml, tune: {mixing.momentum: [0, 0.9]}}
    DGC: {base: dgc.yaml, tune: {mixing.momentum: [0, 0.9]}}
    PowerSGD: {base: powersgd.yaml, tune: {mixing.momentum: [0, 0.9]}}
    # overlap
    WFBP: wfbp.yaml
    MG-WFBP: mg-wfbp.yaml
    P3: p3.yaml
    One-step delay: one-step-delay.yaml
  data:
    IID: {}
    skewed: {trainer.partition: {scheme: dirichlet, alpha: 0.1}}
tune:
  learning_rate: [0.03, 0.1, 0.3, 1, 3]
  trainer.optimizer.momentum: [0, 0.9]
  mixing.momentum: [0, 0.9]          # for the algorithms that apply momentum themselves
  trials: 10
  halving: 3
compare: {method: All-reduce}
figures:
  - {kind: dots, x: accuracy, row: method, line: data}
  - {kind: dots, x: bytes_sent, row: method, only: {data: IID}}
tables:
  - {rows: method, value: accuracy}
  - {rows: method, value: bytes_sent, only: {data: IID}}
  - {rows: method, value: local_accuracy}

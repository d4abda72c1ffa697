# A network for `gossamer simulate --network`, on which the digit classifier's all-reduce outlasts its computation.
nic_bandwidth: 20 Mbit/s
latency: 1 ms
compute: 10 ms

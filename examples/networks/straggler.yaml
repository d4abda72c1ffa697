# A fast network for `gossamer simulate --network`, on which one peer computes at a third of the others' speed.
nic_bandwidth: 10 Gbit/s
compute: 10 ms
stragglers: [{peer: 0, factor: 3}]

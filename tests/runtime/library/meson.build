# Uses libgossamer through its public headers. The other libraries list the algorithms and provide GPU memory.
library_test_env = environment()
library_test_env.prepend('LD_LIBRARY_PATH', fake_nccl_dir, fake_cuda_dir)
peer_test = executable('peer_test', 'peer_test.cc', override_options: unoptimized,
  dependencies: [gossamer_dep, gossip_dep, cuda_dep, gtest_dep, gmock_dep])
on_a_gpu = '*PeerInANode.*/2'
gtests += {'program': peer_test, 'except': cuda_found ? [] : [on_a_gpu], 'tests': {
  'library-node': ['*PeerInANode.*', {'env': library_test_env, 'depends': [libcuda, fake_nccl]}],
  'library': ['*', {'env': library_test_env, 'depends': [libcuda, fake_nccl]}],
}}

# The C++ peer of the tests in tests/python.
noisy_line = executable('noisy_line', 'noisy_line.cc', 'replay.cc', override_options: unoptimized,
  include_directories: root_inc, dependencies: gossamer_dep)

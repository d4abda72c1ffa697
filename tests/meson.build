# One folder per floor; each test binary is one `meson test` entry.
# UCX and libfabric have no frame pointers, so AddressSanitizer unwinds the stacks of their leaks slowly.  Other tests use the fast way,
# which takes a tenth of the time.
through_fabrics = environment()
through_fabrics.append('ASAN_OPTIONS', 'fast_unwind_on_malloc=0')
subdir('base')
subdir('topologies')
subdir('kernels')
subdir('fuzz')
subdir('transports')
subdir('gossip')
subdir('trainer')
subdir('runtime')
subdir('simulator')
subdir('sweep')
subdir('cli')
subdir('swarm')
subdir('layers')
subdir('scripts')
subdir('python')
subdir('docs')
subdir('install')
subdir('e2e')
subdir('cluster')
subdir('network')
subdir('vm')

# Suites that run only if they are named; tests/run has the same list.
add_test_setup('default', exclude_suites: ['vm', 'chaos', 'long', 'bench'], is_default: true)

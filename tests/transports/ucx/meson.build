outdated_ucx = shared_module('outdated_ucx', 'outdated_ucx.cc')
print_ucx_path = executable('print_ucx_path', 'print_ucx_path.cc', dependencies: transports_dep)
print_ucx_path_module = shared_module('print_ucx_path', 'print_ucx_path.cc', dependencies: transports_dep,
  link_args: '-Wl,--exclude-libs,ALL')
ucx_test = executable('ucx_test', 'ucx_test.cc', 'ucx_library_test.cc',
  cpp_args: ['-DOUTDATED_UCX="@0@"'.format(outdated_ucx.full_path()),
             '-DPRINT_UCX_PATH="@0@"'.format(print_ucx_path.full_path()),
             '-DPRINT_UCX_PATH_MODULE="@0@"'.format(print_ucx_path_module.full_path())],
  dependencies: [transports_dep, gtest_dep, gmock_dep])
test('ucx', ucx_test, protocol: 'gtest', env: through_fabrics,
  depends: [outdated_ucx, print_ucx_path, print_ucx_path_module])

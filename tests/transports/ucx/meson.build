outdated_ucx = shared_module('outdated_ucx', 'outdated_ucx.cc', override_options: unoptimized)
# As in a program from conda, the loader searches this directory before all others, even LD_LIBRARY_PATH.
rpath_to_system = '-Wl,--disable-new-dtags,-rpath,$ORIGIN/system'
print_ucx_path = executable('print_ucx_path', 'print_ucx_path.cc', override_options: unoptimized,
  dependencies: transports_dep, link_args: rpath_to_system)
print_ucx_path_module = shared_module('print_ucx_path', 'print_ucx_path.cc', override_options: unoptimized,
  dependencies: transports_dep, link_args: ['-Wl,--exclude-libs,ALL', rpath_to_system])
backend_sources += files('ucx_library_test.cc', 'ucx_test.cc')
backend_args += ['-DOUTDATED_UCX="@0@"'.format(outdated_ucx.full_path()),
  '-DPRINT_UCX_PATH="@0@"'.format(print_ucx_path.full_path()),
  '-DPRINT_UCX_PATH_MODULE="@0@"'.format(print_ucx_path_module.full_path())]
backend_tests += {'ucx': ['Ucx*', {'depends': [outdated_ucx, print_ucx_path, print_ucx_path_module]}]}

# What `python/build` puts into the wheel besides the Python files.
#
# The library also has the code of the commands, so that the wheel has it once.
python_mains = []
foreach name, source : {'gossamer_main': '../cli/main.cc', 'gossamer_tools_main': '../cli/tools_main.cc'}
  python_mains += static_library(name, source, cpp_args: '-Dmain=' + name, include_directories: root_inc,
    dependencies: [commands_dep, benchmarks_dep, simulator_dep], override_options: 'optimization=1')
endforeach

# -static-libstdc++: a conda environment may have an older C++ library than the compiler.
# OpenSSL comes with the library too: a process that loads it may have another version, which Python's own ssl needs.
# rpath: the libraries of the wheel, then the UCX of PyPI; DT_RPATH, which those libraries inherit.
beside = '-Wl,--disable-new-dtags,-rpath,$ORIGIN:$ORIGIN/../libucx/lib'
python_lib = shared_library('gossamer', 'library.cc', 'programs.cc', include_directories: root_inc,
  dependencies: [commands_dep, benchmarks_dep, simulator_dep, sweep_dep, runtime_dep, json_dep.as_system(), fmt_dep, threads_dep],
  link_with: [python_mains, tool_commands_lib],
  link_args: ['-static-libstdc++', '-l:libssl.a', '-l:libcrypto.a', '-Wl,--version-script=' + meson.current_source_dir() / 'exports.map', beside],
  link_depends: 'exports.map', override_options: 'optimization=1')
python_commands = []
foreach name, function : {'gossamer-command': 'gossamer_run_program', 'gossamer-tools-command': 'gossamer_run_tools'}
  python_commands += executable(name, 'program.cc', cpp_args: '-DGOSSAMER_FUNCTION="@0@"'.format(function), link_args: beside)
endforeach

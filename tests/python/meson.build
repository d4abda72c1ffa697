# The Python package, in the environment with torch that tests/python/environment makes.  Without it these tests are skipped by name.
python_environment = environment()
if get_option('b_sanitize') != 'none'
  subdir_done()  # Python cannot load a library with a sanitizer
endif
test_python = find_program(meson.project_source_root() / 'build' / 'python' / 'bin' / 'python', 'python3')
python_environment = environment({'PYTHONPATH': meson.project_source_root() / 'python', 'GOSSAMER_LIBRARY': python_lib.full_path(),
                                  'PYTHONDONTWRITEBYTECODE': '1'})
test('python torch', test_python, args: files('torch_test.py'), env: python_environment, depends: python_lib, protocol: 'gtest', timeout: 300)
# The library with a device that only its own kernels can access, instead of CUDA (tests/kernels/guarded_stream.h).
device_lib = shared_library('gossamer_guarded', '../../python/library.cc', '../kernels/guarded_cuda.cc', '../transports/fake_cuda.cc',
  include_directories: root_inc, cpp_args: '-DFAKE_CUDA_DRIVER="@0@"'.format(libcuda.full_path()),
  link_with: emulated_device, dependencies: [runtime_dep, json_dep.as_system(), fmt_dep, gtest_dep], override_options: 'optimization=1')
test('python on a device', test_python, args: files('device_test.py'), depends: [device_lib, libcuda], protocol: 'gtest', timeout: 300,
  env: {'PYTHONPATH': meson.project_source_root() / 'python', 'GOSSAMER_LIBRARY': device_lib.full_path(), 'PYTHONDONTWRITEBYTECODE': '1',
        'LD_LIBRARY_PATH': meson.project_build_root() / 'tests' / 'transports' / 'driver'})
test('python refusals', test_python, args: files('validation_test.py'), env: python_environment, depends: python_lib, protocol: 'gtest', timeout: 300)
test('python node', test_python, args: files('node_test.py'), env: python_environment, depends: python_lib, protocol: 'gtest', timeout: 300)
test('topology export', test_python, args: [files('export_test.py'), gossamer_exe], env: python_environment, depends: gossamer_exe,
     protocol: 'gtest', timeout: 60)
test('python start', test_python, args: [files('start_test.py'), gossamer_exe], env: python_environment, depends: [python_lib, gossamer_exe],
     protocol: 'gtest', timeout: 300, priority: 100)
test('python examples', test_python, args: [files('examples_test.py'), gossamer_exe], env: python_environment,
     depends: [python_lib, gossamer_exe], protocol: 'gtest', timeout: 300, priority: 100)
test('python wheel', test_python, args: [files('wheel_test.py'), meson.project_build_root()], depends: [python_lib, python_commands],
     protocol: 'gtest', timeout: 120)

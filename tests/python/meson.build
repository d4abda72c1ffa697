# A variant of the extension module that uses the emulated device instead of CUDA (tests/kernels/guarded_stream.h).
device_module = python.extension_module('_core', '../kernels/guarded_cuda.cc', '../transports/fake_cuda.cc',
  objects: binding_objects, cpp_args: '-DFAKE_CUDA_DRIVER="@0@"'.format(libcuda.full_path()),
  link_with: emulated_device, dependencies: [binding_dep, gtest_dep])
foreach site, module : {'site': core_module, 'site-device': device_module}
  custom_target(site, input: module, output: site + '.stamp', build_always_stale: true, build_by_default: true,
    command: [python, files('stage_package.py'), '@INPUT@', '@OUTPUT@'])
endforeach

pytest_suites += {
  'python': {'args': ['python', '--ignore=python/device_test.py']},
  'python-long': {'args': ['python', '-m', 'long'], 'suite': 'long'},
  'python-device': {
    'args': ['python/device_test.py'],
    'env': {'SITE_UNDER_TEST': 'site-device', 'LD_LIBRARY_PATH': fs.parent(libcuda.full_path())},
  },
}

# Tests verbs over Soft-RoCE. Boots a virtual machine, so it runs only with tests/run --suite vm.
soft_roce = [files('soft_roce.py'), gossamer_exe, fabric_process, fabric_test, channel_test]
in_vm = {'protocol': 'gtest', 'suite': 'vm', 'timeout': 6000, 'is_parallel': false,
  'depends': fake_cuda_driver}
test('soft-roce', test_python, args: soft_roce, kwargs: in_vm)
test('soft-roce-conda-ucx', test_python, kwargs: in_vm,
  args: soft_roce + ['--conda-ucx', '--out', meson.project_source_root() / 'build/vm/out-conda-ucx'])

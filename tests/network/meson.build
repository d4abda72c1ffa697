# These compare real runs with the simulator and need an idle host. The first also requires root.
test('prediction', files('predict.py'), args: gossamer_exe, suite: ['network', 'long'], timeout: 900, depends: [gossamer_exe, gossamer_tools_exe],
  is_parallel: false)
test('straggler', files('straggler.py'), args: [gossamer_exe, files('../../examples/digits/d-psgd.yaml')], suite: ['network', 'long'],
  timeout: 300, depends: [gossamer_exe, gossamer_tools_exe], is_parallel: false)
# Requires root, for network namespaces.
test('fabrics-network', files('fabrics.py'), args: [gossamer_exe, fabric_process], suite: 'network', timeout: 120, depends: [gossamer_exe, fabric_process],
  env: through_fabrics)

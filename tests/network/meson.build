# These compare real runs with the simulator and need an idle host. The first two also require root.
on_an_idle_host = {'suite': ['network', 'long'], 'timeout': 900, 'is_parallel': false,
  'depends': [gossamer_exe]}
test('prediction', files('predict.py'), args: gossamer_exe, kwargs: on_an_idle_host)
test('emulated-model', files('emulated_model.py'), args: gossamer_exe, kwargs: on_an_idle_host)
test('straggler', files('straggler.py'), args: [gossamer_exe, files('../../examples/digits/d-psgd.yaml')],
  kwargs: on_an_idle_host)
# Requires root, for network namespaces.
test('fabrics-network', files('fabrics.py'), args: [gossamer_exe, fabric_process], suite: 'network',
  timeout: 120, env: through_fabrics)

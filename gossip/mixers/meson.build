# All algorithms, in display order. NAME refers to NAME_algorithm(), usually defined in NAME.cc.
algorithms = [
  'all_reduce', 'halving_doubling', 'all_gather', 'parameter_server', 'parameter_server_models',
  'parameter_server_async', 'dpsgd', 'choco', 'one_bit', 'diloco', 'deep_squeeze', 'power_gossip', 'ad_psgd',
  'sgp', 'relay_sgd', 'gradient_tracking', 'd2', 'qg_dsgdm', 'clipped_gossip', 'dcd_psgd', 'ecd_psgd',
  'beer', 'motef', 'ada_gossip', 'moniqua', 'decentlam', 'saps_psgd', 'gosgd', 'gossip_grad',
]

mixer_state_proto = custom_target(input: 'mixer_state.proto', kwargs: compile_proto)
mixer_files = files('common.cc', 'custom.cc', 'momentum_mixer.cc', 'replica_store.cc')
algorithm_lines = []
foreach name : algorithms
  algorithm_lines += 'GOSSAMER_ALGORITHM(@0@)'.format(name)
  if import('fs').exists(name + '.cc')
    mixer_files += files(name + '.cc')
  endif
endforeach
configure_file(input: 'list.inc.in', output: 'list.inc',
  configuration: {'algorithms': '\n'.join(algorithm_lines)})

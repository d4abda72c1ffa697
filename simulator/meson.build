# Runs the production classes in virtual time.
simulator_lib = static_library('gossamer_simulator',
  'consensus.cc',
  'control.cc',
  'design.cc',
  'emulation.cc',
  'event_loop.cc',
  'fiber.cc',
  'network.cc',
  'network_options.cc',
  'routing.cc',
  'script.cc',
  'simulation.cc',
  'slurm_topology.cc',
  'step_prediction.cc',
  dependencies: [trainer_dep, boost_dep, xxhash_dep], override_options: control_code)
simulator_dep = declare_dependency(link_with: simulator_lib, dependencies: trainer_dep)

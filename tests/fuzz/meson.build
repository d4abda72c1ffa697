# libFuzzer targets. They need clang, and are built only by name. In the build of tests/fuzz/run, coverage of the
# libraries guides the search too.
if cpp.get_id() == 'clang'
  fuzz_link = declare_dependency(link_args: '-fsanitize=fuzzer')
  fuzz_deps = {
    'checkpoint': [json_dep],
    'control': [control_dep, boost_dep, protobuf_dep],
    'decode': [kernels_dep],
    'membership': [gossip_dep],
    'notice': [transports_dep],
    'ring': [transports_dep],
    'runfile': [config_dep],
    'topology': [topologies_dep],
    'wire': [transports_dep, xxhash_dep],
  }
  fuzz_more = {'checkpoint': files('../../runtime/checkpoint/safetensors.cc'), 'control': [files('../../runtime/metrics/messages.cc'), control_proto[1]]}
  foreach name, deps : fuzz_deps
    executable(name + '_fuzz', name + '_fuzz.cc', fuzz_more.get(name, []), include_directories: root_inc, build_by_default: false,
      cpp_args: name == 'control' ? control_asio_args : [], dependencies: [deps, base_dep, fmt_dep, threads_dep, fuzz_link])
  endforeach
endif

# A few seconds for each target, from its corpus. For longer runs call tests/fuzz/run.
test('fuzz', files('run'), args: ['--seconds', '8'], suite: 'fuzz', timeout: 900, is_parallel: false)

# Each target replays its corpus as a test. tests/fuzz/run builds the libFuzzer programs with clang.
fuzz_deps = {
  'agent': [control_dep, boost_dep, protobuf_dep],
  'safepoint': [runtime_dep],
  'checkpoint': [json_dep],
  'control': [runtime_dep, session_dep, control_dep, boost_dep, protobuf_dep],
  'decode': [kernels_dep],
  'inventory': [runtime_dep],
  'membership': [gossip_dep],
  'notification': [transports_dep],
  'progress': [runtime_dep],
  'ring': [transports_dep],
  'state': [gossip_dep],
  'statistics': [gossip_dep],
  'tcp': [transports_dep],
  'config': [session_dep],
  'topology': [topologies_dep],
  'wire': [transports_dep, xxhash_dep],
}
fuzz_sources = {'agent': control_proto[1],
  'checkpoint': files('../../runtime/storage/safetensors.cc'),
  'progress': worker_proto[1],
  'control': [control_proto[1], exchange_proto[1], group_proto[1], plan_proto[1]]}
fuzz_replay = static_library('fuzz_replay', 'replay.cc', override_options: unoptimized,
  dependencies: base_dep)
foreach name, deps : fuzz_deps
  target = {
    'sources': [name + '_fuzz.cc', fuzz_sources.get(name, [])],
    'cpp_args': name in ['agent', 'control'] ? asio_args : [],
    'dependencies': [deps, base_dep],
  }
  replay = executable(name + '_replay', link_whole: fuzz_replay, override_options: 'optimization=0',
    kwargs: target)
  test('corpus-' + name, replay, args: meson.current_source_dir() / 'corpus' / name,
    suite: name in ['decode', 'topology'] ? ['corpus', 'quick'] : 'corpus')
  if cpp.get_id() == 'clang'
    executable(name + '_fuzz', link_args: '-fsanitize=fuzzer', build_by_default: false, kwargs: target)
  endif
endforeach

test('fuzz', files('run'), args: ['--seconds', '8'], suite: 'fuzz', timeout: 900, is_parallel: false)

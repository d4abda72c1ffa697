# libgossamer, which implements include/gossamer on top of Worker.

# After an incompatible change, increment this, the inline namespace of the headers and gossamer.map.
abi_version = '0'

version_script = meson.current_source_dir() / 'gossamer.map'
gossamer_lib = shared_library('gossamer',
  'exception.cc',
  'gradient_reducer.cc',
  'model_adapter.cc',
  'peer.cc',
  'signal_handler.cc',
  'tensor_list.cc',
  version: meson.project_version(), soversion: abi_version,
  include_directories: public_inc, dependencies: runtime_dep, gnu_symbol_visibility: 'inlineshidden',
  link_args: '-Wl,--version-script=' + version_script, link_depends: version_script,
  override_options: control_code, install: not wheel, build_by_default: not wheel)
gossamer_dep = declare_dependency(link_with: gossamer_lib, include_directories: public_inc)

# Given the target, Meson would list its private dependencies, which pkg-config then requires to be installed.
import('pkgconfig').generate(name: 'gossamer', description: 'Decentralized gossip-based training',
  libraries: ['-L${libdir}', '-lgossamer'])

foreach file : ['GossamerConfig.cmake', 'GossamerConfigVersion.cmake']
  configure_file(input: file + '.in', output: file, format: 'cmake@',
    install_dir: get_option('libdir') / 'cmake/Gossamer',
    configuration: {
      'version': meson.project_version(),
      'abi_version': abi_version,
      'libdir': get_option('prefix') / get_option('libdir'),
      'includedir': get_option('prefix') / get_option('includedir'),
    })
endforeach

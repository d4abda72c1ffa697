# The options of the exchange as plain structs, and what follows from them.
option_sources = files(
  'composition.cc',
  'options.cc',
  'presets.cc',
)

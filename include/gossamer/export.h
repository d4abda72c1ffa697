/// @file
/// Marks the symbols that libgossamer exports.
#pragma once

/// Keeps a class visible in code that is compiled with `-fvisibility=hidden`.
#define GOSSAMER_EXPORT __attribute__((visibility("default")))

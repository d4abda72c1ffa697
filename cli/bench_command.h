// `gossamer bench`: measures parts of Gossamer on this machine, beside other programs that do the same.
#pragma once

#include <string>
#include <type_traits>
#include <utility>

#include "cli/command_line.h"

namespace gossamer {

// The subcommands, each defined in the file of that name.
Command exchange_command();
Command kernels_command();
Command transport_command();

// An option with a number from `least` to `most`, or with a list of such numbers.
template <class Value>
Argument number(std::string name, Value* value, std::string help, std::string type, double least,
                double most) {
  return {.name = std::move(name),
          .value = value,
          .help = std::move(help),
          .type = std::move(type),
          .least = least,
          .most = most,
          .list = !std::is_arithmetic_v<Value>};
}

}  // namespace gossamer

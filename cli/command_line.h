// A declarative description of commands and their arguments.
//
// CLI11 does the parsing and formats the help. Only command_line.cc includes it, because it is slow to
// compile.
#pragma once

#include <cstddef>
#include <functional>
#include <limits>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <variant>
#include <vector>

#include "base/result.h"

namespace gossamer {

// A boolean flag, an option (the name starts with a dash) or a positional argument.
struct Argument {
  std::string name;  // "--json", "-o,--out", "FILE"
  std::variant<bool*, std::string*, std::size_t*, double*, std::optional<std::size_t>*,
               std::vector<std::string>*,
               std::vector<std::pair<std::string, std::string>>*>  // pairs are parsed from KEY=VALUE
      value;
  std::string help;       // empty hides the argument
  std::string type = "";  // placeholder in the help, e.g. "N"
  bool required = false;
  // The valid range of a number.
  double min = 0;
  double max = std::numeric_limits<double>::infinity();
  std::vector<std::string> choices = {};  // allowed values; empty allows any
  std::string needs = "";                 // the name of an argument that must be given with this one
  std::string excludes = "";              // the name of an argument that must not be given with this one
};

struct Command {
  std::string name;
  std::string help;  // empty hides the command
  std::vector<Argument> arguments = {};
  std::function<int()> run = {};  // returns the exit code; if empty, a subcommand is required
  std::vector<Command> commands = {};
  std::string footer = "";                   // printed below the help
  std::string version = "";                  // output of --version; top-level command only
  std::string unavailable = "";              // if set, running the command only reports this error
  std::vector<std::string>* rest = nullptr;  // receives the arguments after "--"
};

// Parses `args` (without the program name), runs the selected command and returns its exit code. Usage errors
// are printed with a spelling suggestion.
int run_command_line(const Command& program, std::vector<std::string> args);

// The body of main(): initializes the process and calls run_command_line().
int run_program(const Command& program, int argc, char** argv);

// Prints "<command>: <message>" to stderr and returns the error's exit code.
int reject(std::string_view command, const Error& error);

}  // namespace gossamer

// A command line as data: commands, their arguments, and where each value goes.
//
// CLI11 reads the words and writes the help.  Only command_line.cc includes it, because its templates take a
// compiler longer than the rest of a command.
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

// A flag (of a bool), an option (its name begins with a dash) or a positional argument.
struct Argument {
  std::string name;  // "--json", "-o,--out", "FILE"
  std::variant<bool*, std::string*, std::size_t*, double*, std::optional<std::size_t>*,
               std::vector<std::string>*, std::vector<std::size_t>*, std::vector<double>*,
               std::vector<std::pair<std::string, std::string>>*>  // the last: KEY=VALUE
      value;
  std::string help;       // empty: the argument is not in the help
  std::string type = "";  // stands for the value in the help: "N"
  bool required = false;
  double least = 0, most = std::numeric_limits<double>::infinity();  // of a number
  std::vector<std::string> words = {};                               // the only ones permitted; empty: any
  // An option with several values: a list also takes them in one go, as in "--sizes 8,64" and "--sizes 8 64".
  // Otherwise each value has the option's name before it.
  bool list = false;
  std::string needs = "", excludes = "";  // another argument that must, or must not, be there as well
};

struct Command {
  std::string name;
  std::string help;  // empty: the command is not in the help
  std::vector<Argument> arguments = {};
  std::function<int()> run = {};  // returns the exit code; empty: one of `commands` must be named
  std::vector<Command> commands = {};
  std::string footer = "";   // below the help
  std::string version = "";  // of a program: what --version prints
  std::string program = "";  // the executable beside this one that has this command; empty: this one
  std::vector<std::string>* rest = nullptr;  // gets the words after "--": a command of the user's
};

// Runs the command that `words` (those after the program's name) ask for, and returns the exit code.  An
// error on the command line is printed with the nearest known word.
int run_command_line(const Command& program, std::vector<std::string> words);

// The same as the whole of a program: what main() returns.
int run_program(const Command& program, int argc, char** argv);

// Prints the error after the name of the command, and returns the exit code that stands for it.
int reject(std::string_view command, const Error& error);

}  // namespace gossamer

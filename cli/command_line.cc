#include "cli/command_line.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/prctl.h>
#include <unistd.h>

#include <CLI/CLI.hpp>
#include <algorithm>
#include <charconv>
#include <cmath>
#include <cstdio>

#include "base/nearest.h"
#include "base/text.h"
#include "runtime/launcher/exit_code.h"

namespace gossamer {
namespace {

// The convert() overloads return false if `arg` cannot be parsed.
bool convert(const Argument& argument, const std::string& arg, std::string* value) {
  *value = arg;
  if (arg.empty())  // an empty value would be treated as absent
    throw CLI::ValidationError(argument.name, "must not be empty; check for an unset shell variable");
  if (argument.choices.empty() || std::ranges::find(argument.choices, arg) != argument.choices.end())
    return true;
  throw CLI::ValidationError(argument.name,
                             arg + " is not a valid choice; " + suggestion(arg, argument.choices));
}

template <class Number>
bool convert(const Argument& argument, const std::string& arg, Number* value) {
  const char* const end = arg.data() + arg.size();
  const auto [stop, error] = std::from_chars(arg.data(), end, *value);
  if (error != std::errc() || stop != end) return false;
  const auto number = static_cast<double>(*value);
  if (number >= argument.min && number <= argument.max) return true;
  if (std::isinf(argument.max))
    throw CLI::ValidationError(argument.name,
                               fmt::format("{} is less than the minimum of {}", arg, argument.min));
  throw CLI::ValidationError(
      argument.name, fmt::format("{} is outside the range [{}, {}]", arg, argument.min, argument.max));
}

bool convert(const Argument& argument, const std::string& arg, std::pair<std::string, std::string>* setting) {
  const std::size_t equals = arg.find('=');
  if (equals == std::string::npos || equals == 0)
    throw CLI::ValidationError(fmt::format("{} {}", argument.name, arg),
                               fmt::format("expected KEY=VALUE, e.g. {} trainer.epochs=3", argument.name));
  *setting = {arg.substr(0, equals), arg.substr(equals + 1)};
  return true;
}

bool convert(const Argument& argument, const std::string& arg, std::optional<std::size_t>* value) {
  return convert(argument, arg, &value->emplace());
}

// The store() overloads convert all occurrences of an argument, and return false if one cannot be parsed.
template <class Value>
bool store(const Argument& argument, const std::vector<std::string>& args, Value* value) {
  return convert(argument, args.back(), value);
}

template <class Value>
bool store(const Argument& argument, const std::vector<std::string>& args, std::vector<Value>* values) {
  values->resize(args.size());
  for (std::size_t i = 0; i < args.size(); ++i)
    if (!convert(argument, args[i], &(*values)[i])) return false;
  return true;
}

bool store(const Argument&, const std::vector<std::string>&, bool* flag) {
  *flag = true;
  return true;
}

template <class Value>
bool is_vector(const std::vector<Value>*) {
  return true;
}
bool is_vector(const void*) { return false; }

// `argument` must outlive `app`.
void add(CLI::App* app, const Argument& argument) {
  const CLI::callback_t take = [&argument](const CLI::results_t& args) {
    return std::visit([&](auto* value) { return store(argument, args, value); }, argument.value);
  };
  CLI::Option* option = nullptr;
  if (std::holds_alternative<bool*>(argument.value)) {
    option = app->add_flag_callback(
        argument.name, [take] { take({}); }, argument.help);
  } else {
    option = app->add_option(argument.name, take, argument.help);
    const bool positional = !argument.name.starts_with("-");
    if (std::visit([](auto* value) { return is_vector(value); }, argument.value)) {
      option->expected(1, CLI::detail::expected_max_vector_size);
      option->allow_extra_args(positional);
    }
    option->type_name(argument.type.empty() && !positional ? "TEXT" : argument.type);
    option->required(argument.required);
  }
  if (argument.help.empty()) option->group("");
  if (!argument.needs.empty()) option->needs(app->get_option(argument.needs));
  if (!argument.excludes.empty()) option->excludes(app->get_option(argument.excludes));
}

void describe(CLI::App* app, const Command& command) {
  for (const Argument& argument : command.arguments) add(app, argument);
  if (!command.commands.empty()) app->require_subcommand(1);
  if (!command.footer.empty()) app->footer(command.footer);
  for (const Command& each : command.commands) {
    CLI::App* const inner = app->add_subcommand(each.name, each.help);
    if (each.help.empty()) inner->group("");
    describe(inner, each);
  }
}

// Returns the flags or subcommands of `command`, as candidates for a spelling suggestion.
std::vector<std::string> known_names(const CLI::App& command, bool flags) {
  std::vector<std::string> args;
  if (flags) {
    for (const CLI::Option* option : command.get_options())
      for (const std::string& name : option->get_lnames()) args.push_back("--" + name);
  } else {
    for (const CLI::App* sub : command.get_subcommands([](const CLI::App*) { return true; }))
      args.push_back(sub->get_name());
  }
  return args;
}

// `lacks_rest` says whether `command` expects a program after "--", which the user has not given.
std::string describe_unknown_argument(const CLI::App& command, const std::string& text, bool lacks_rest) {
  const std::string arg = text.substr(0, text.find('='));
  const bool is_flag = arg.starts_with("-");
  const std::vector<std::string> known = known_names(command, is_flag);
  std::string_view kind = "command";
  if (is_flag)
    kind = "flag";
  else if (known.empty())
    kind = "argument";
  std::string message = fmt::format("unknown {} {}", kind, arg);
  if (!known.empty()) message += "; " + suggestion(arg, known);
  if (lacks_rest && !is_flag) message += "; put the command to launch after --, e.g. -- python train.py";
  return message;
}

int report_usage_error(const CLI::App& app, const CLI::ParseError& error, bool lacks_rest) {
  // An unknown argument belongs to the innermost recognized subcommand.
  const CLI::App* command = &app;
  std::string name = app.get_name();
  while (!command->get_subcommands().empty()) {
    command = command->get_subcommands().front();
    name += " " + command->get_name();
  }
  std::string message = error.what();
  if (const auto unknown = app.remaining(true); !unknown.empty())
    message = describe_unknown_argument(*command, unknown.front(), lacks_rest);
  fmt::print(stderr, "{}: {}\n{:{}}see: {} --help\n", name, message, "", name.size() + 2, name);
  return exit_code(Errc::invalid_argument);
}

// Moves the arguments after "--" from `args` to Command::rest, so that CLI11 does not interpret them. Returns
// whether there was a "--". REQUIRES: `command.rest` is set.
bool take_rest(const Command& command, std::vector<std::string>& args) {
  const auto dashes = std::ranges::find(args, "--");
  if (dashes == args.end()) return false;
  command.rest->assign(dashes + 1, args.end());
  args.erase(dashes, args.end());
  return true;
}

// Returns the innermost subcommand of `program` that `parsed` has found.
const Command& selected_command(const Command& program, const CLI::App& parsed) {
  if (parsed.get_subcommands().empty()) return program;
  const CLI::App& inner = *parsed.get_subcommands().front();
  return selected_command(*std::ranges::find(program.commands, inner.get_name(), &Command::name), inner);
}

}  // namespace

int run_command_line(const Command& program, std::vector<std::string> args) {
  bool lacks_rest = false;
  for (const Command& command : program.commands) {
    if (args.empty() || args[0] != command.name) continue;
    const std::string name = program.name + " " + command.name;
    if (!command.unavailable.empty()) return reject(name, {Errc::unsupported, command.unavailable});
    if (command.rest == nullptr) continue;
    if (!take_rest(command, args))
      lacks_rest = true;
    else if (command.rest->empty())
      return reject(name, {Errc::invalid_argument, "expected a command after --, e.g. -- python train.py"});
  }
  CLI::App app{program.help, program.name};
  if (!program.version.empty()) app.set_version_flag("--version", program.version);
  app.set_help_all_flag("--help-all", "Print the help of all commands");
  describe(&app, program);
  try {
    std::ranges::reverse(args);  // CLI11 expects reverse order
    app.parse(std::move(args));
  } catch (const CLI::Success& success) {  // --help, --help-all, --version
    return app.exit(success);
  } catch (const CLI::ParseError& error) {
    return report_usage_error(app, error, lacks_rest);
  }
  try {
    return selected_command(program, app).run();
  } catch (const std::bad_alloc&) {
    return reject(program.name,
                  {Errc::unsupported, "out of memory; use fewer peers, or a smaller model or input"});
  }
}

int reject(std::string_view command, const Error& error) {
  fmt::print(stderr, "{}: {}\n", command, escape_controls(error.message));
  return exit_code(error.code);
}

int run_program(const Command& program, int argc, char** argv) {
  // Occupy descriptors 0 to 2, or a file opened later would be mistaken for a standard stream.
  for (const int descriptor : {STDIN_FILENO, STDOUT_FILENO, STDERR_FILENO}) {
    const bool is_open = ::fcntl(descriptor, F_GETFD) >= 0;
    const int mode = descriptor == STDIN_FILENO ? O_RDONLY : O_WRONLY;
    if (!is_open && ::open("/dev/null", mode) < 0) return exit_code(Errc::io);
  }
  // Peers are started from /proc/self/exe and would otherwise appear as `exe` in ps.
  ::prctl(PR_SET_NAME, "gossamer");
  return run_command_line(program, {argv + std::min(argc, 1), argv + argc});
}

}  // namespace gossamer

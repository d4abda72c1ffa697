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
#include <cstring>
#include <filesystem>

#include "base/nearest.h"
#include "runtime/launcher/exit_code.h"

namespace gossamer {
namespace {

// Each returns false where `word` is no such value.
bool convert(const Argument& argument, const std::string& word, std::string* value) {
  *value = word;
  if (word.empty())  // which would mean the same as no such argument
    throw CLI::ValidationError(argument.name, "is empty; has the shell the variable that you mean?");
  if (argument.words.empty() || std::ranges::find(argument.words, word) != argument.words.end()) return true;
  throw CLI::ValidationError(argument.name, word + " is not known here; " + suggestion(word, argument.words));
}

template <class Number>
bool convert(const Argument& argument, const std::string& word, Number* value) {
  const char* const end = word.data() + word.size();
  const auto [stop, error] = std::from_chars(word.data(), end, *value);
  if (error != std::errc() || stop != end) return false;
  const auto number = static_cast<double>(*value);
  if (number >= argument.least && number <= argument.most) return true;
  throw CLI::ValidationError(
      argument.name, std::isinf(argument.most)
                         ? fmt::format("{} is below {}", word, argument.least)
                         : fmt::format("{} is not from {} to {}", word, argument.least, argument.most));
}

bool convert(const Argument& argument, const std::string& word,
             std::pair<std::string, std::string>* setting) {
  const std::size_t equals = word.find('=');
  if (equals == std::string::npos || equals == 0)
    throw CLI::ValidationError(
        fmt::format("{} {}", argument.name, word),
        fmt::format("a key and a value are needed; write for instance {} trainer.epochs=3", argument.name));
  *setting = {word.substr(0, equals), word.substr(equals + 1)};
  return true;
}

bool convert(const Argument& argument, const std::string& word, std::optional<std::size_t>* value) {
  return convert(argument, word, &value->emplace());
}

template <class Value>
bool store(const Argument& argument, const std::vector<std::string>& words, Value* value) {
  return convert(argument, words.back(), value);
}

template <class Value>
bool store(const Argument& argument, const std::vector<std::string>& words, std::vector<Value>* values) {
  values->resize(words.size());
  for (std::size_t i = 0; i < words.size(); ++i)
    if (!convert(argument, words[i], &(*values)[i])) return false;
  return true;
}

bool store(const Argument&, const std::vector<std::string>&, bool* flag) { return *flag = true; }

template <class Value>
bool is_vector(const std::vector<Value>*) {
  return true;
}
bool is_vector(const void*) { return false; }

// `argument` must outlive `app`.
void add(CLI::App* app, const Argument& argument) {
  const CLI::callback_t take = [&argument](const CLI::results_t& words) {
    return std::visit([&](auto* value) { return store(argument, words, value); }, argument.value);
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
      option->allow_extra_args(argument.list || positional);
      if (argument.list) option->delimiter(',');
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

// The flags or the commands that are valid where an unknown word was found.
std::vector<std::string> known_words(const CLI::App& command, bool flags) {
  std::vector<std::string> words;
  if (flags) {
    for (const CLI::Option* option : command.get_options())
      for (const std::string& name : option->get_lnames()) words.push_back("--" + name);
  } else {
    for (const CLI::App* sub : command.get_subcommands([](const CLI::App*) { return true; }))
      words.push_back(sub->get_name());
  }
  return words;
}

int explain(const CLI::App& app, const CLI::ParseError& error, bool takes_rest) {
  // The unknown word belongs to the innermost subcommand that was recognised.
  const CLI::App* command = &app;
  std::string name = app.get_name();
  while (!command->get_subcommands().empty()) {
    command = command->get_subcommands().front();
    name += " " + command->get_name();
  }
  std::string words = error.what();
  if (const auto rest = app.remaining(true); !rest.empty()) {
    const std::string word = rest.front().substr(0, rest.front().find('='));
    const bool flag = word.starts_with("-");
    const auto known = known_words(*command, flag);
    words = fmt::format("unknown {} {}", flag ? "flag" : known.empty() ? "argument" : "command", word);
    if (!known.empty()) words += "; " + suggestion(word, known);
    if (takes_rest && !flag) words += "; the command of the peers comes after --, as in: -- python train.py";
  }
  fmt::print(stderr, "{}: {}\n{:{}}see: {} --help\n", name, words, "", name.size() + 2, name);
  return exit_code(Errc::invalid_argument);
}

// Replaces this process by the program that has the command.  Returns only if that fails.
int become(const Command& command, std::vector<std::string> words) {
  std::error_code none;
  const auto directory = std::filesystem::read_symlink("/proc/self/exe", none).parent_path();
  const std::string path = directory / command.program;
  std::string name = "gossamer";
  std::vector<char*> arguments = {name.data()};
  for (std::string& word : words) arguments.push_back(word.data());
  arguments.push_back(nullptr);
  ::execv(path.c_str(), arguments.data());
  fmt::print(stderr,
             "gossamer: `{}` is a part that a first build leaves out ({}: {}); build everything with\n"
             "          meson compile -C {}\n",
             command.name, path, std::strerror(errno), directory.parent_path().string());
  return exit_code(Errc::unsupported);
}

}  // namespace

int run_command_line(const Command& program, std::vector<std::string> words) {
  bool takes_rest = false;
  for (const Command& command : program.commands) {
    if (words.empty() || words[0] != command.name) continue;
    if (!command.program.empty()) return become(command, std::move(words));
    const auto dashes = std::ranges::find(words, "--");
    takes_rest = command.rest != nullptr && dashes == words.end();
    if (command.rest == nullptr || dashes == words.end()) continue;
    command.rest->assign(dashes + 1, words.end());
    words.erase(dashes, words.end());
    if (command.rest->empty())
      return reject(
          program.name + " " + command.name,
          {Errc::invalid_argument, "there is no command after --; write for instance -- python train.py"});
  }
  CLI::App app{program.help, program.name};
  if (!program.version.empty()) app.set_version_flag("--version", program.version);
  app.set_help_all_flag("--help-all", "The help of all commands");
  describe(&app, program);
  try {
    std::ranges::reverse(words);  // as CLI11 wants them
    app.parse(std::move(words));
  } catch (const CLI::Success& wanted) {  // --help, --help-all, --version
    return app.exit(wanted);
  } catch (const CLI::ParseError& error) {
    return explain(app, error, takes_rest);
  }
  const Command* command = &program;
  for (const CLI::App* at = &app; !at->get_subcommands().empty();) {
    at = at->get_subcommands().front();
    command = &*std::ranges::find(command->commands, at->get_name(), &Command::name);
  }
  return command->run();
}

int reject(std::string_view command, const Error& error) {
  fmt::print(stderr, "{}: {}\n", command, error.message);
  return exit_code(error.code);
}

int run_program(const Command& program, int argc, char** argv) {
  // A file opened as descriptor 0, 1 or 2 would be taken for a standard stream.
  for (int number = 0; number <= 2; ++number)
    if (::fcntl(number, F_GETFD) < 0 && ::open("/dev/null", number == 0 ? O_RDONLY : O_WRONLY) < 0)
      return exit_code(Errc::io);
  // Peers are started from /proc/self/exe, and would be `exe` in lists of processes.
  ::prctl(PR_SET_NAME, "gossamer");
  return run_command_line(program, {argv + std::min(argc, 1), argv + argc});
}

}  // namespace gossamer

// Parses kernels and schedules the lanes of their warps. The instructions are in ptx_instructions.cc.
#include <algorithm>
#include <bit>
#include <cctype>
#include <map>
#include <stdexcept>

#include "tests/cuda/ptx_program.h"

namespace gossamer::testing::ptx {
namespace {

using Kind = Instruction::Kind;
constexpr std::uint64_t kGarbage = 0xa5a5a5a5a5a5a5a5;
constexpr std::size_t kNowhere = std::string_view::npos;

[[noreturn]] void reject(const std::string& what, std::string_view text) {
  throw std::runtime_error(what + ": " + std::string(text));
}

// Returns the number in the last pair of brackets of a declaration.
std::size_t array_size(std::string_view declaration) {
  return std::stoul(std::string(declaration.substr(declaration.rfind('[') + 1)));
}

// Removes and returns the next word.
std::string_view take_word(std::string_view& text) {
  constexpr std::string_view kSeparators = " \t\n,|{}";
  text.remove_prefix(std::min(text.size(), text.find_first_not_of(kSeparators)));
  const std::string_view word = text.substr(0, text.find_first_of(kSeparators));
  text.remove_prefix(word.size());
  return word;
}

class Parser {
 public:
  Program parse(std::string_view module, std::string_view name) {
    const std::size_t entry = module.find(".entry " + std::string(name) + "(");
    if (entry == kNowhere) reject("no such kernel", name);
    const std::size_t open = module.find("\n{", entry), close = module.find("\n}", open);
    program_.parameter_size = array_size(module.substr(entry, open - entry));
    program_.registers.resize(kSpecials);
    numbers_ = {{"_", kUnused},
                {"%tid.x", kThreadIndex},
                {"%ctaid.x", kBlockIndex},
                {std::string(name) + "_param_0", kParameterAddress}};

    std::string body(module.substr(open, close - open));
    for (std::size_t at = 0; (at = body.find("//", at)) != kNowhere;)
      for (; at < body.size() && body[at] != '\n'; ++at) body[at] = ' ';
    for (std::size_t begin = 0, end; (end = body.find(';', begin)) != kNowhere; begin = end + 1)
      add_statement(std::string_view(body).substr(begin, end - begin));
    for (const auto& [index, label] : jumps_) program_.code[index].target = labels_.at(label);
    return std::move(program_);
  }

 private:
  void add_statement(std::string_view rest) {
    std::string_view word = take_word(rest);
    for (; word.ends_with(':'); word = take_word(rest))
      labels_[std::string(word.substr(0, word.size() - 1))] = program_.code.size();
    if (word == ".reg" || word == ".pragma" || word.starts_with("prefetch.")) return;
    if (word == ".local") {
      program_.local_size = array_size(rest);
      const std::size_t name = rest.find_last_of(" \t") + 1;
      numbers_[std::string(rest.substr(name, rest.rfind('[') - name))] = kLocalAddress;
      return;
    }
    Instruction instruction{.text = std::string(word).append(rest)};
    Instruction branch{.kind = Kind::branch, .text = instruction.text};
    const bool guarded = word.starts_with('@');
    branch.taken_if = !word.starts_with("@!");
    branch.operands[0] = number_of(guarded ? word.substr(branch.taken_if ? 1 : 2) : "1");
    if (guarded) word = take_word(rest);
    if (word == "bra" || word == "bra.uni") {
      jumps_[program_.code.size()] = take_word(rest);
      return program_.code.push_back(branch);
    }
    if (guarded) {  // the other lanes jump over the instruction
      branch.taken_if = !branch.taken_if;
      branch.target = program_.code.size() + 2;
      program_.code.push_back(branch);
    }
    for (const std::string_view prefix : {"mov.", "cvta.", "ld.param.", "bar."})
      if (word.starts_with(prefix)) instruction.is_counted = false;
    const std::size_t brace = rest.find('{');
    const auto braced = brace == kNowhere ? -1 : std::ranges::count(rest.substr(0, brace), ',');
    if (!decode_opcode(word, static_cast<int>(braced), instruction))
      reject("unsupported instruction", instruction.text);
    for (std::size_t index = 0; !(word = take_word(rest)).empty(); ++index) {
      if (word.starts_with('[')) {
        const std::size_t plus = word.find('+');
        if (plus != kNowhere) instruction.offset = std::stoull(std::string(word.substr(plus + 1)));
        word = word.substr(1, std::min(plus, word.size() - 1) - 1);
      }
      instruction.operands.at(index) = number_of(word);
    }
    program_.code.push_back(std::move(instruction));
  }

  // Returns the register that holds a variable or constant.
  unsigned number_of(std::string_view word) {
    const auto [entry, is_new] = numbers_.emplace(word, program_.registers.size());
    if (!is_new) return entry->second;
    const std::string& text = entry->first;
    std::uint64_t value = kGarbage;
    if (text.starts_with("0f") || text.starts_with("0d"))
      value = std::stoull(text.substr(2), nullptr, 16);
    else if (text[0] == '-' || std::isdigit(text[0]))
      value = std::stoull(text, nullptr, 0);
    else if (text[0] != '%' || text.find('.') != kNowhere || text == "%laneid")  // a special register
      reject("unsupported operand", text);
    program_.registers.emplace_back().fill(value);
    return entry->second;
  }

  Program program_;
  std::map<std::string, unsigned> numbers_;
  std::map<std::string, std::size_t> labels_;
  std::map<std::size_t, std::string> jumps_;
};

// Lanes that are at the same instruction.
struct Path {
  std::size_t next;
  LaneMask lanes;
};

// Keeps `paths` in descending order of position, and merges those that meet.
void add_path(std::vector<Path>& paths, Path path) {
  if (path.lanes == 0) return;
  const auto at = std::ranges::find_if(paths, [&](const Path& other) { return other.next <= path.next; });
  if (at != paths.end() && at->next == path.next)
    at->lanes |= path.lanes;
  else
    paths.insert(at, path);
}

constexpr auto kLaneBits = [] {
  std::array<LaneMask, kWarpSize> bits{};
  for (unsigned lane = 0; lane < kWarpSize; ++lane) bits[lane] = LaneMask{1} << lane;
  return bits;
}();

LaneMask true_lanes(const Register& predicate) {
  LaneMask lanes = 0;
  for (unsigned lane = 0; lane < kWarpSize; ++lane) lanes |= -(predicate.low[lane] & 1) & kLaneBits[lane];
  return lanes;
}

class Scheduler {
 public:
  Scheduler(const std::vector<Instruction>& code, Warp& warp) : code_(code), warp_(warp) {}

  // Runs a warp to its end. Between barriers, the lanes in `first` run before the others.
  void run(LaneMask first) {
    waiting_ = {{0, kAllLanes}};
    do {
      ready_.swap(waiting_);
      waiting_.clear();
      for (const LaneMask half : {first, ~first}) {
        for (const Path& path : ready_) add_path(running_, {path.next, path.lanes & half});
        while (!running_.empty()) advance_earliest_path();
      }
    } while (run_collective());
  }

  std::uint64_t instructions() const { return instructions_; }

 private:
  void activate(LaneMask lanes) {
    if (warp_.active == lanes) return;
    warp_.active = lanes;
    for (unsigned lane = 0; lane < kWarpSize; ++lane)
      warp_.selected.low[lane] = (lanes & kLaneBits[lane]) != 0 ? ~0u : 0;
  }

  // Running the earliest path first lets diverged lanes meet again.
  void advance_earliest_path() {
    auto [next, lanes] = running_.back();
    running_.pop_back();
    activate(lanes);
    const auto threads = static_cast<unsigned>(std::popcount(lanes));
    for (const std::size_t other = running_.empty() ? code_.size() : running_.back().next; next < other;) {
      const Instruction& instruction = code_[next];
      if (instruction.is_counted) instructions_ += threads;
      if (instruction.kind == Kind::compute) {
        instruction.operation(warp_, instruction);
        ++next;
        continue;
      }
      if (instruction.kind != Kind::branch) return add_path(waiting_, {next, lanes});
      const LaneMask set = true_lanes(warp_.operand(instruction, 0));
      const LaneMask taken = lanes & (instruction.taken_if ? set : ~set);
      if (taken != 0 && taken != lanes) {
        add_path(running_, {instruction.target, taken});
        return add_path(running_, {next + 1, lanes & ~taken});
      }
      next = taken != 0 ? instruction.target : next + 1;
    }
    if (next == code_.size()) reject("the kernel does not return after", code_.back().text);
    add_path(running_, {next, lanes});
  }

  // Executes the instruction at which all lanes wait. They may be at different copies of it. Returns false if
  // they exit.
  bool run_collective() {
    const Kind kind = code_[waiting_.front().next].kind;
    for (const Path& path : waiting_)
      if (code_[path.next].kind != kind) reject("not all lanes reach", code_[path.next].text);
    if (kind == Kind::exit) return false;

    // bar mask; vote result, predicate, mask; shfl result|valid, value, lane, limit, mask
    const unsigned mask = kind == Kind::barrier ? 0 : kind == Kind::ballot ? 2 : 5;
    Register inputs = {};
    for (const auto& [next, lanes] : waiting_) {
      const Instruction& instruction = code_[next];
      if (warp_.operand(instruction, mask).low[std::countr_zero(lanes)] != kAllLanes)
        reject("unsupported partial warp", instruction.text);
      const Register& input = warp_.operand(instruction, kind == Kind::ballot ? 1 : 2);
      for (unsigned lane = 0; kind != Kind::barrier && lane < kWarpSize; ++lane)
        inputs.low[lane] |= input.low[lane] & ((lanes & kLaneBits[lane]) != 0 ? ~0u : 0);
    }
    const LaneMask votes = kind == Kind::ballot ? true_lanes(inputs) : 0;
    for (auto& [next, lanes] : waiting_) {
      const Instruction& instruction = code_[next++];
      for (LaneMask left = kind == Kind::barrier ? 0 : lanes; left != 0; left &= left - 1) {
        const auto lane = static_cast<unsigned>(std::countr_zero(left));
        warp_.operand(instruction, 0).low[lane] =
            kind == Kind::ballot ? votes : inputs.low[shuffle_source(instruction, lane)];
      }
    }
    return true;
  }

  unsigned shuffle_source(const Instruction& shuffle, unsigned lane) {
    const bool up = shuffle.kind == Kind::shuffle_up;
    if (warp_.operand(shuffle, 4).low[lane] != (up ? 0 : kWarpSize - 1))
      reject("unsupported shuffle width", shuffle.text);
    const unsigned other = warp_.operand(shuffle, 3).low[lane] % kWarpSize;
    const bool valid = !up || other <= lane;
    warp_.operand(shuffle, 1).low[lane] = valid;
    return !valid ? lane : up ? lane - other : shuffle.kind == Kind::shuffle_xor ? lane ^ other : other;
  }

  const std::vector<Instruction>& code_;
  Warp& warp_;
  std::vector<Path> ready_, running_, waiting_;
  std::uint64_t instructions_ = 0;
};

// Splits every 7th warp by one bit of the lane index, so that any two lanes eventually run in both orders.
LaneMask first_lanes(std::uint64_t warp) {
  constexpr LaneMask kHalves[] = {0xaaaaaaaa, 0xcccccccc, 0xf0f0f0f0, 0xff00ff00, 0xffff0000};
  if (warp % 7 != 0) return kAllLanes;
  const LaneMask half = kHalves[warp % std::size(kHalves)];
  return warp % 2 == 0 ? half : ~half;
}

Region region_of(std::span<std::byte> bytes) {
  return {reinterpret_cast<std::uint64_t>(bytes.data()), bytes.size(), bytes.data()};
}

}  // namespace

Kernel::Kernel(std::string_view module, std::string_view name)
    : program_(std::make_unique<Program>(Parser().parse(module, name))) {}
Kernel::~Kernel() = default;

std::size_t Kernel::parameter_size() const { return program_->parameter_size; }

std::uint64_t Kernel::run(unsigned blocks, unsigned threads, std::span<std::byte> parameter,
                          const FindRegion& memory, std::vector<Access>* accesses) {
  const std::size_t stride = (program_->local_size + 15) / 16 * 16;
  std::vector<std::byte> local(kWarpSize * stride, static_cast<std::byte>(kGarbage));
  Warp warp{program_->registers.data(), memory, {region_of(parameter), region_of(local)}, accesses};
  warp.registers[kParameterAddress].fill(warp.regions[0].begin);
  for (unsigned lane = 0; lane < kWarpSize; ++lane)
    warp.registers[kLocalAddress].set(lane, warp.regions[1].begin + lane * stride);

  Scheduler scheduler(program_->code, warp);
  for (std::uint64_t thread = std::uint64_t{blocks} * threads; thread > 0;) {
    thread -= kWarpSize;
    warp.registers[kBlockIndex].fill(thread / threads);
    const auto first = static_cast<unsigned>(thread % threads);
    for (unsigned lane = 0; lane < kWarpSize; ++lane) warp.registers[kThreadIndex].low[lane] = first + lane;
    scheduler.run(first_lanes(warps_run_++));
  }
  return scheduler.instructions();
}

}  // namespace gossamer::testing::ptx

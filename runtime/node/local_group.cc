#include "runtime/node/local_group.h"

#include <utility>

#include "base/message.h"
#include "runtime/node/members.h"
#include "runtime/node/node.pb.h"

namespace gossamer {
namespace {

// Orders errors by how much the node has lost. After an eviction, it can rejoin and its state is worth
// saving. After a divergence, it can only rejoin. Rejoining repairs no other error.
int error_severity(Errc code) {
  switch (code) {
    case Errc::ok: return 0;
    case Errc::evicted: return 1;
    case Errc::diverged: return 2;
    default: return 3;
  }
}

// Returns the contents of the votes, or the most severe error among them.
Result<std::vector<std::string>> count_votes(const std::vector<std::string>& votes) {
  std::vector<std::string> contents;
  Error worst{Errc::ok, ""};
  for (const std::string& bytes : votes) {
    auto vote = parse_message<wire::LocalGroupVote>(bytes);
    if (!vote) return malformed_node_message();
    const auto code = static_cast<Errc>(vote->error_code());
    if (error_severity(code) > error_severity(worst.code)) worst = {code, vote->content()};
    contents.push_back(std::move(*vote->mutable_content()));
  }
  if (worst.code != Errc::ok) return Failure(std::move(worst));
  return contents;
}

}  // namespace

Result<std::vector<std::string>> LocalGroup::vote(Errc code, const std::string& message) const {
  if (failure) return Failure(*failure);
  wire::LocalGroupVote own;
  own.set_error_code(static_cast<std::uint32_t>(code));
  own.set_content(message);
  auto contents = collective(own.SerializeAsString()).and_then(count_votes);
  if (!contents) failure = contents.error();
  return contents;
}

}  // namespace gossamer

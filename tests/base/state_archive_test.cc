#include "base/state_archive.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>

#include "tests/base/saved_state.h"

namespace gossamer::state_archive_test {
namespace {

using namespace std::string_literals;
using testing::HasSubstr;

// These spell out the format that state_archive.h documents.
std::string header(char version) { return "GOSSAMER"s + version + "\0\0\0"s; }
std::string sized(const std::string& data) {
  return static_cast<char>(data.size()) + std::string(7, '\0') + data;
}
std::string record(const std::string& name, const std::string& data) { return sized(name) + sized(data); }

Error error_of(const std::string& archive) {
  const Result<StateReader> reader = StateReader::open(archive);
  return reader ? Error{Errc::ok, ""} : reader.error();
}

TEST(StateArchive, HasTheDocumentedFormat) {
  SavedState saved;
  saved.writer().text("first", "abc");
  saved.writer().scope("outer").scope("chunk", 12).text("empty", "");
  EXPECT_EQ(saved.bytes(), header(1) + record("first", "abc") + record("outer/chunk.12/empty", ""));
}

TEST(StateArchive, FindsRecordsByNameAmongUnknownOnes) {
  const std::string archive =
      header(1) + record("later", "?") + record("chunk.1/x", "b") + record("chunk.0/x", "a");
  const StateReader reader = StateReader::open(archive).value();
  EXPECT_EQ(reader.scope("chunk", 0).text("x").value(), "a");
  EXPECT_EQ(reader.scope("chunk", 1).text("x").value(), "b");
  EXPECT_FALSE(reader.contains("x"));
  EXPECT_THAT(reader.scope("chunk", 2).text("x").error().message, HasSubstr("'chunk.2/x' is missing"));
  EXPECT_THAT(reader.bytes("later", 4).error().message, HasSubstr("'later' has 1 bytes instead of 4"));
}

TEST(StateArchive, RejectsLaterVersion) {
  const Error error = error_of(header(kCheckpointVersion + 1) + "a layout that is not known yet");
  EXPECT_EQ(error.code, Errc::invalid_argument);
  EXPECT_THAT(error.message, HasSubstr("upgrade Gossamer"));
}

TEST(StateArchive, RejectsMalformedInput) {
  const std::string archive = header(1) + record("x", "abc");
  for (std::size_t size = 0; size < archive.size(); ++size) {
    if (size == header(1).size()) continue;
    EXPECT_EQ(error_of(archive.substr(0, size)).code, Errc::corrupt) << size;
  }
  EXPECT_THAT(error_of(header(1) + sized("x") + std::string(8, '\xff')).message, HasSubstr("truncated"));
  EXPECT_THAT(error_of(archive + record("x", "")).message, HasSubstr("same name"));
  EXPECT_THAT(error_of(std::string(24, '\0')).message, HasSubstr("not in the format"));
}

}  // namespace
}  // namespace gossamer::state_archive_test

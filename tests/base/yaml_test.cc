#include "base/yaml.h"

#include <gtest/gtest.h>

#include "base/nearest.h"

namespace gossamer::yaml_test {
namespace {

YamlDocument parsed(std::string_view text) {
  auto document = YamlDocument::parse(text, "run.yaml");
  EXPECT_TRUE(document) << document.error().message;
  return std::move(*document);
}

std::string message(const Result<>& result) { return result ? "no error" : result.error().message; }

std::string rejection(std::string_view text) {
  auto document = YamlDocument::parse(text, "run.yaml");
  return document ? "no error" : document.error().message;
}

constexpr std::string_view kModes[] = {"bulk", "stale", "async", "fast"};

TEST(Yaml, ReadsAllValueTypes) {
  auto document = parsed(
      "name: ring of 8\ncount: 18446744073709551615\nrate: 1e-3\nflag: true\nwait: 1.5 "
      "s\nsize: 64 MiB\n"
      "hidden: [128, 64]\nnested: {deep: {x: 7}}\nedges: [{to: 1}, "
      "{to: 2}]\nmode: fast\n");
  const YamlMap top = document.root();
  EXPECT_EQ(top.text("name", ""), "ring of 8");
  EXPECT_EQ(top.count("count", 0), 18446744073709551615u);
  EXPECT_EQ(top.number("rate", 0), 1e-3);
  EXPECT_TRUE(top.boolean("flag", false));
  EXPECT_EQ(top.duration("wait", {}), std::chrono::milliseconds(1500));
  EXPECT_EQ(top.find("size").bytes(), 64u << 20);
  EXPECT_EQ(top.counts("hidden", {}), (std::vector<std::uint64_t>{128, 64}));
  EXPECT_EQ(top.map("nested").map("deep").count("x", 0), 7u);
  const auto edges = top.maps("edges");
  ASSERT_EQ(edges.size(), 2u);
  EXPECT_EQ(edges[1].count("to", 0), 2u);
  EXPECT_EQ(edges[0].count("to", 0), 1u);
  EXPECT_EQ(top.find("mode").choice(kModes), 3u);
  EXPECT_EQ(message(document.finish()), "no error");
}

TEST(Yaml, AbsentKeysUseFallbacks) {
  auto document = parsed("# only a comment\n");
  const YamlMap top = document.root();
  EXPECT_EQ(top.text("name", "none"), "none");
  EXPECT_EQ(top.map("trainer").map("optimizer").number("learning_rate", 0.1), 0.1);
  EXPECT_EQ(top.counts("hidden", {3}), std::vector<std::uint64_t>{3});
  EXPECT_TRUE(top.maps("edges").empty());
  EXPECT_EQ(message(document.finish()), "no error");
}

TEST(Yaml, UnknownKeyReportsPositionAndSuggestion) {
  auto document = parsed("trainer:\n  task: mlp\n  epocs: 3\n");
  const YamlMap trainer = document.root().map("trainer");
  trainer.text("task", "");
  trainer.number("epochs", 1);
  EXPECT_EQ(message(document.finish()), "run.yaml:3:3: trainer.epocs: unknown key; did you mean `epochs`?");
}

TEST(Yaml, UnknownKeyWithoutMatchListsKnownKeys) {
  auto document = parsed("zzzzzz: 1\n");
  document.root().text("task", "");
  document.root().text("seed", "");
  EXPECT_EQ(message(document.finish()), "run.yaml:1:1: zzzzzz: unknown key; known: task, seed");
}

TEST(Yaml, SuggestsMisspelledRequiredKey) {
  auto document = parsed("familly: ring\n");
  EXPECT_EQ(document.root().require("family").text(), "");
  EXPECT_EQ(message(document.finish()), "run.yaml:1:1: familly: unknown key; did you mean `family`?");
}

TEST(Yaml, ReportsMissingRequiredKey) {
  auto document = parsed("a: {peers: 8}\n");
  const YamlMap a = document.root().map("a");
  a.count("peers", 0);
  a.require("family");
  EXPECT_EQ(message(document.finish()), "run.yaml:1:4: a.family: required key is missing");
}

TEST(Yaml, ReportsMissingKeyAtNearestAncestor) {
  auto document = parsed("trainer:\n  task: mlp\n");
  const YamlMap trainer = document.root().map("trainer");
  trainer.text("task", "");
  trainer.map("data").require("format");
  EXPECT_EQ(message(document.finish()), "run.yaml:2:3: trainer.data.format: required key is missing");
}

struct Bad {
  const char* text;
  const char* message;
};

class YamlBadValue : public testing::TestWithParam<Bad> {};

TEST_P(YamlBadValue, ReportsPositionCauseAndRemedy) {
  auto document = parsed(GetParam().text);
  const YamlMap top = document.root();
  top.count("count", 1, {.min = 1, .max = 9});
  top.number("ratio", 1, {.min = 0, .max = 1, .exclusive_min = true});
  top.number("rate", 1, kPositive);
  top.boolean("flag", false);
  top.duration("wait", {}, {.min = 0, .exclusive_min = true});
  top.find("size").bytes();
  top.counts("list", {});
  top.map("map").count("x", 0);
  top.text("text", "");
  top.find("mode").choice(std::span(kModes).first(3));
  const auto end = document.finish();
  ASSERT_FALSE(end);
  EXPECT_EQ(end.error().code, Errc::invalid_argument);
  EXPECT_EQ(end.error().message, GetParam().message);
}

INSTANTIATE_TEST_SUITE_P(
    All, YamlBadValue,
    testing::Values(
        Bad{"count: 0", "run.yaml:1:8: count: 0 is out of range; it must be in [1, 9]"},
        Bad{"count: -2", "run.yaml:1:8: count: -2 is out of range; it must be in [1, 9]"},
        Bad{"count: 1.5", "run.yaml:1:8: count: `1.5` is not an integer; the value must be in [1, 9]"},
        Bad{"count: '4'",
            "run.yaml:1:8: count: the quoted text \"4\" is not an integer; the value must be in [1, 9]"},
        Bad{"count: 99999999999999999999",
            "run.yaml:1:8: count: `99999999999999999999` is not an integer; the value must be in [1, 9]"},
        Bad{"ratio: 0", "run.yaml:1:8: ratio: 0 is out of range; it must be in (0, 1]"},
        Bad{"ratio: 1.5", "run.yaml:1:8: ratio: 1.5 is out of range; it must be in (0, 1]"},
        Bad{"ratio: nan", "run.yaml:1:8: ratio: `nan` is not a number; the value must be in (0, 1]"},
        Bad{"rate: .inf", "run.yaml:1:7: rate: `.inf` is not a number; the value must be greater than 0"},
        Bad{"rate: 1/3",
            "run.yaml:1:7: rate: `1/3` is not a number; write a fraction as a decimal, such as 0.333333333"},
        Bad{"rate: 0.1x", "run.yaml:1:7: rate: `0.1x` is not a number; the value must be greater than 0"},
        Bad{"flag: yes", "run.yaml:1:7: flag: `yes` is not a boolean; use true or false"},
        Bad{"wait: 10",
            "run.yaml:1:7: wait: 10 has no unit; add one, as in `10 s` (units: ns, us, ms, s, min, h)"},
        Bad{"wait: 10 sec", "run.yaml:1:7: wait: `sec` is not a unit of time; use ns, us, ms, s, min or h"},
        Bad{"wait: 0 s", "run.yaml:1:7: wait: 0 s is out of range; it must be in (0, 9200000000] s"},
        Bad{"wait: soon",
            "run.yaml:1:7: wait: `soon` is not a duration; use a number and a unit, such as `10 s` or `500 "
            "ms`"},
        Bad{"size: 5 MO",
            "run.yaml:1:7: size: `MO` is not a unit of size; use B, kB, MB, GB, KiB, MiB or GiB"},
        Bad{"size: -5 MB",
            "run.yaml:1:7: size: `-5 MB` is not a size; use a number and a unit, such as `64 MiB`"},
        Bad{"list: 3", "run.yaml:1:7: list: got a single value, expected a list such as [1, 2]"},
        Bad{"list:\n  - 1\n  - x",
            "run.yaml:3:5: list[1]: `x` is not an integer; the value must be at least 0"},
        Bad{"map: 3", "run.yaml:1:6: map: got a single value, expected a mapping such as {key: value}"},
        Bad{"text: [a]", "run.yaml:1:7: text: got a list, expected text"},
        Bad{"text:\nflag: true", "run.yaml:1:1: text: missing value; specify text or remove the key"},
        Bad{"mode: bluk",
            "run.yaml:1:7: mode: unknown value `bluk`; did you mean `bulk`? choose one of: bulk, stale, "
            "async"},
        Bad{"mode: xyzzyx",
            "run.yaml:1:7: mode: unknown value `xyzzyx`; choose one of: bulk, stale, async"}));

TEST(Yaml, ReportsFirstError) {
  auto document = parsed("a: x\nb: y\n");
  document.root().count("b", 0);
  document.root().count("a", 0);
  EXPECT_EQ(message(document.finish()),
            "run.yaml:2:4: b: `y` is not an integer; the value must be at least 0");
}

TEST(Yaml, SyntaxErrorsIncludePosition) {
  EXPECT_EQ(rejection("a: [1, 2\nb: 3\n").substr(0, 21), "run.yaml:2:2: invalid")
      << rejection("a: [1, 2\nb: 3\n");
  EXPECT_EQ(rejection("a: 1\n\tb: 2\n").rfind("run.yaml:2:", 0), 0u) << rejection("a: 1\n\tb: 2\n");
  EXPECT_EQ(rejection("a: *nothing\n").rfind("run.yaml:1:4: invalid YAML: ", 0), 0u)
      << rejection("a: *nothing\n");
}

TEST(Yaml, RejectsDuplicateKeysAndUnsupportedSyntax) {
  EXPECT_EQ(rejection("a: 1\nb: {x: 1, x: 2}\n"),
            "run.yaml:2:11: duplicate key `x` (first defined on line 2); remove one");
  EXPECT_EQ(rejection("a: 1\na: 2\n"),
            "run.yaml:2:1: duplicate key `a` (first defined on line 1); remove one");
  EXPECT_EQ(rejection("a: 1\n---\nb: 2\n").substr(0, 11), "run.yaml:2:");
  EXPECT_NE(rejection("a: !!binary x\n").find("tag"), std::string::npos);
  EXPECT_NE(rejection("x: &x {a: 1}\ny:\n  <<: *x\n").find("run.yaml:3:3: merge keys"), std::string::npos);
  EXPECT_NE(rejection("[a, b]: 1\n").find("expected a key"), std::string::npos);
}

TEST(Yaml, AliasExpansionIsBounded) {
  auto document = parsed("a: &a {x: 3}\nb: *a\n");
  EXPECT_EQ(document.root().map("b").count("x", 0), 3u);
  EXPECT_EQ(document.root().map("a").count("x", 0), 3u);
  EXPECT_EQ(message(document.finish()), "no error");
  std::string bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n";
  for (int i = 1; i < 9; ++i) {
    const std::string last = "*a" + std::to_string(i - 1);
    bomb += "a" + std::to_string(i) + ": &a" + std::to_string(i) + " [" + last;
    for (int j = 1; j < 10; ++j) bomb += ", " + last;
    bomb += "]\n";
  }
  EXPECT_NE(rejection(bomb).find("too large"), std::string::npos);
  EXPECT_NE(rejection("a: &a [*a]\n").find("recursive alias"), std::string::npos);
  EXPECT_NE(rejection("a: " + std::string(100'000, '[')), "no error");
  EXPECT_NE(rejection("a: " + std::string(100'000, '[') + std::string(100'000, ']')), "no error")
      << "depth is bounded";
}

TEST(Yaml, SetOverridesFileAndErrorsCiteFlag) {
  auto document = parsed("trainer: {epochs: 3}\nseed: 1\n");
  ASSERT_TRUE(document.set("trainer.epochs", "5", "--set trainer.epochs=5"));
  ASSERT_TRUE(document.set("trainer.hidden", "[4, 5]", "--set"));
  ASSERT_TRUE(document.set("report.interval", "2 s", "--set"));
  EXPECT_EQ(document.root().map("trainer").count("epochs", 0), 5u);
  EXPECT_EQ(document.root().map("trainer").counts("hidden", {}), (std::vector<std::uint64_t>{4, 5}));
  EXPECT_EQ(document.root().map("report").duration("interval", {}), std::chrono::seconds(2));
  document.root().count("seed", 0);
  EXPECT_EQ(message(document.finish()), "no error");

  ASSERT_TRUE(document.set("trainer.epocs", "5", "--set trainer.epocs=5"));
  EXPECT_EQ(message(document.finish()),
            "--set trainer.epocs=5: trainer.epocs: unknown key; did you mean `epochs`?");
  EXPECT_EQ(message(document.set("seed.x", "5", "--set seed.x=5")),
            "--set seed.x=5: seed is a single value and has no key `x`; set seed directly");
  EXPECT_EQ(message(document.set("trainer..x", "5", "--set trainer..x=5")),
            "--set trainer..x=5: `trainer..x` is not a valid key path; use a path such as trainer.epochs");
  EXPECT_EQ(message(document.set("seed", "[1", "--set seed=[1")),
            "--set seed=[1: expected a key but found a list or mapping; check for an unclosed bracket");
}

TEST(Yaml, RejectsInapplicableKeyUnlessOwnerIsOverridden) {
  auto document = parsed("codec: top-k\nbits: 4\n");
  document.root().text("codec", "");
  document.root().inapplicable("bits", "codec", "belongs to codec qsgd; remove it");
  EXPECT_EQ(message(document.finish()), "run.yaml:2:7: bits: belongs to codec qsgd; remove it");

  auto layered = parsed("codec: qsgd\nbits: 4\n");
  ASSERT_TRUE(layered.set("codec", "top-k", "--set codec=top-k"));
  layered.root().inapplicable("bits", "codec", "belongs to codec qsgd; remove it");
  EXPECT_EQ(message(layered.finish()), "no error");
}

TEST(Yaml, ScalarsRoundTrip) {
  for (const std::string text :
       {"plain", "", "true", "null", "~", "7", "a: b", "#x", "quote\" and \\", "line\nbreak", "tab\t",
        "/a/b.gz", "[x]", "-", "ümlaut", " leading", "0.5", "*a", "no"}) {
    auto document = parsed("x: " + yaml_text(text) + "\n");
    EXPECT_EQ(document.root().text("x", "absent"), text);
    EXPECT_EQ(message(document.finish()), "no error") << text;
  }
  for (const double number : {0.1, 1.0 / 3, 1e-300, 12345678901234567890.0, -0.0, 5e-324, 1.0}) {
    auto document = parsed("x: " + yaml_number(number) + "\n");
    EXPECT_EQ(document.root().number("x", 7), number);
    EXPECT_EQ(message(document.finish()), "no error");
  }
  for (const std::int64_t ns : {0ll, 1ll, 1500000000ll, 60000000000ll, 250000ll, 123456789ll}) {
    auto document = parsed("x: " + yaml_duration(Duration(ns)) + "\n");
    EXPECT_EQ(document.root().duration("x", Duration(5)).count(), ns);
  }
}

TEST(Yaml, CopiesValueBetweenDocuments) {
  auto from =
      parsed("a:\n  text: one, two\n  number: 1e-3\n  word: \"5\"\n  wait: 10 ms\n  list: [[1, x], {y: }]\n");
  auto to = parsed("");
  ASSERT_TRUE(to.set("b", from.root().find("a").yaml(), "test"));
  const YamlMap map = to.root().map("b");
  EXPECT_EQ(map.text("text", ""), "one, two");
  EXPECT_EQ(map.number("number", 0), 1e-3);
  EXPECT_EQ(map.text("word", ""), "5");
  EXPECT_EQ(map.duration("wait", {}), std::chrono::milliseconds(10));
  EXPECT_EQ(map.find("list").yaml(), "[[1, x], {y: null}]");
  EXPECT_EQ(map.keys(), (std::vector<std::string>{"text", "number", "word", "wait", "list"}));
  EXPECT_EQ(message(to.finish()), "no error");
}

TEST(Yaml, ListingKeysDoesNotAcceptThem) {
  auto document = parsed("family: ring\ndireted: true\n");
  const YamlMap top = document.root();
  EXPECT_EQ(top.keys().size(), 2u);
  top.text("family", "");
  EXPECT_EQ(top.unread_keys(), std::vector<std::string>{"direted"});
  EXPECT_EQ(message(document.finish()), "run.yaml:2:1: direted: unknown key; known: family");
}

TEST(Yaml, ParsesBitAndByteRates) {
  auto document = parsed("a: 1 Gbit/s\nb: 125 MB/s\nc: 125 MB\nd: 1 Gbit\n");
  const YamlMap top = document.root();
  for (const char* key : {"a", "b", "c"}) EXPECT_EQ(top.find(key).rate(), 125'000'000u) << key;
  top.find("d").rate();
  EXPECT_NE(message(document.finish()).find("is not a rate"), std::string::npos);
}

TEST(Nearest, HandlesTranspositionsCaseAndSeparators) {
  EXPECT_EQ(edit_distance("bluk", "bulk"), 1u);
  EXPECT_EQ(edit_distance("kitten", "sitting"), 3u);
  EXPECT_EQ(edit_distance("Local_Steps", "local-steps"), 0u);
  EXPECT_EQ(edit_distance("", "abc"), 3u);
}

TEST(Nearest, SuggestsOnlyCloseMatches) {
  const std::vector<std::string> words = {"learning_rate", "momentum", "name"};
  EXPECT_EQ(nearest("momentu", words), "momentum");
  EXPECT_EQ(nearest("learning-rte", words), "learning_rate");
  EXPECT_EQ(nearest("learn", words), "learning_rate");
  EXPECT_EQ(nearest("qqqqqq", words), "");
  EXPECT_EQ(nearest("x", words), "");
}

}  // namespace
}  // namespace gossamer::yaml_test

// Tests for dataset loading and train/test splitting.
#include <zlib.h>
#include <cmath>
#include <cstdlib>
#include <filesystem>
#include <numeric>
#include <set>

#include "tests/trainer/testing.h"
#include "trainer/data_files.h"

namespace gossamer::data_test {
namespace {

void append_u32(std::string& to, std::uint32_t value) {
  for (int shift = 24; shift >= 0; shift -= 8) to += static_cast<char>(value >> shift);
}

std::string idx(unsigned char type, std::initializer_list<std::uint32_t> dimensions,
                std::string_view values) {
  std::string bytes{'\0', '\0', static_cast<char>(type), static_cast<char>(dimensions.size())};
  for (const std::uint32_t d : dimensions) append_u32(bytes, d);
  return bytes.append(values);
}

std::string gzipped(const ScratchDirectory& directory, std::string_view bytes) {
  const std::string path = directory.path("temporary.gz");
  gzFile file = gzopen(path.c_str(), "wb");
  gzwrite(file, bytes.data(), static_cast<unsigned>(bytes.size()));
  gzclose(file);
  std::ifstream in(path, std::ios::binary);
  return {std::istreambuf_iterator<char>(in), {}};
}

class Idx : public testing::Test {
 protected:
  Result<RawDataset> read(std::string_view images, std::string_view labels, const DataOptions& options = {}) {
    return read_idx(directory_.file("images", images), directory_.file("labels", labels), options);
  }
  const std::string images_ =
      idx(0x08, {3, 2, 2}, std::string_view("\x00\x01\x02\x03\x04\x05\x06\x07\x08\x09\x0a\xff", 12));
  const std::string labels_ = idx(0x08, {3}, std::string_view("\x01\x00\x07", 3));
  ScratchDirectory directory_;
};

TEST_F(Idx, ReadsScaledPixelsAndLabels) {
  DataOptions options;
  options.scale = 0.5;
  const auto raw = read(images_, labels_, options);
  ASSERT_TRUE(raw) << raw.error().message;
  EXPECT_EQ(raw->data.samples, 3u);
  EXPECT_EQ(raw->data.features, 4u);
  EXPECT_EQ(raw->data.x, (std::vector<float>{0, 0.5, 1, 1.5, 2, 2.5, 3, 3.5, 4, 4.5, 5, 127.5}));
  EXPECT_EQ(raw->labels, (std::vector<double>{1, 0, 7}));
}

TEST_F(Idx, ReadsEveryNumberType) {
  // -2 as short and int, 1.5 as float and double.
  const std::pair<std::string, double> cases[] = {
      {idx(0x09, {1, 1}, "\xfe"), -2},
      {idx(0x0b, {1, 1}, "\xff\xfe"), -2},
      {idx(0x0c, {1, 1}, "\xff\xff\xff\xfe"), -2},
      {idx(0x0d, {1, 1}, std::string_view("\x3f\xc0\0\0", 4)), 1.5},
      {idx(0x0e, {1, 1}, std::string_view("\x3f\xf8\0\0\0\0\0\0", 8)), 1.5},
  };
  for (const auto& [bytes, value] : cases) {
    const auto raw = read(bytes, idx(0x08, {1}, "\x03"));
    ASSERT_TRUE(raw) << raw.error().message;
    EXPECT_EQ(raw->data.x[0], value);
  }
}

TEST_F(Idx, ReadsGzippedFiles) {
  const auto plain = read(images_, labels_);
  const auto zipped = read_idx(directory_.file("i.gz", gzipped(directory_, images_)),
                               directory_.file("l.gz", gzipped(directory_, labels_)), {});
  ASSERT_TRUE(plain && zipped);
  EXPECT_EQ(plain->data.x, zipped->data.x);
  EXPECT_EQ(plain->labels, zipped->labels);
}

TEST_F(Idx, RejectsTruncatedFiles) {
  for (std::size_t size = 0; size < images_.size(); ++size)
    expect_failure(read(images_.substr(0, size), labels_), Errc::corrupt, {"images"});
  for (std::size_t size = 0; size < labels_.size(); ++size)
    expect_failure(read(images_, labels_.substr(0, size)), Errc::corrupt, {"labels"});
  expect_failure(read(images_.substr(0, 20), labels_), Errc::corrupt,
                 {"declares 12 values", "but 4 bytes", "incomplete"});
}

TEST_F(Idx, ReportsWrongMagicNumber) {
  expect_failure(read("P5 28 28 255 and so on", labels_), Errc::corrupt, {"50 35 20", "00 00"});
  expect_failure(read(idx(0x0a, {1}, "x"), labels_), Errc::corrupt, {"00 00 0a 01"});
}

TEST_F(Idx, TrailingBytesAreRejected) {
  expect_failure(read(images_ + "x", labels_), Errc::corrupt, {"but 13 bytes"});
}

TEST_F(Idx, RejectsMismatchedCounts) {
  expect_failure(read(images_, idx(0x08, {2}, "\x01\x02")), Errc::corrupt,
                 {"2 labels", "3 samples", "images", "labels", "from the same dataset"});
}

TEST_F(Idx, DetectsSwappedFiles) { expect_failure(read(labels_, images_), Errc::corrupt, {"swapped"}); }

TEST_F(Idx, RejectsInvalidDimensions) {
  expect_failure(read(idx(0x08, {0xffffffff, 0xffffffff, 0xffffffff, 0xffffffff}, "xy"), labels_),
                 Errc::corrupt, {"images"});
  expect_failure(read(idx(0x08, {3, 0}, ""), labels_), Errc::corrupt, {"dimension 2 is 0"});
}

TEST_F(Idx, RejectsNaN) {
  expect_failure(read(idx(0x0d, {1, 1}, std::string_view("\x7f\xc0\0\0", 4)), idx(0x08, {1}, "\x03")),
                 Errc::corrupt, {"sample 1", "not a finite float32 number"});
}

TEST(WholeFile, RejectsCorruptGzip) {
  const ScratchDirectory directory;
  std::string text;
  Random random(1, Purpose::test);
  for (int i = 0; i < 5000; ++i) text += std::to_string(random.below(10)) + (i % 10 == 9 ? "\n" : ",");
  const std::string zipped = gzipped(directory, text);
  EXPECT_EQ(*read_whole_file(directory.file("good.gz", zipped)), text);

  expect_failure(read_whole_file(directory.file("short.gz", zipped.substr(0, zipped.size() / 2))),
                 Errc::corrupt, {"short.gz", "truncated", "download the file again"});
  expect_failure(read_whole_file(directory.file("cut.gz", zipped.substr(0, zipped.size() - 4))),
                 Errc::corrupt, {"truncated"});
  std::string flipped = zipped;
  flipped[zipped.size() - 8] = static_cast<char>(flipped[zipped.size() - 8] ^ 1);  // in the checksum
  expect_failure(read_whole_file(directory.file("flipped.gz", flipped)), Errc::corrupt,
                 {"flipped.gz", "corrupt"});
  expect_failure(read_whole_file(directory.file("plain.gz", "1,2\n")), Errc::corrupt, {"not gzipped"});
}

TEST(WholeFile, ReportsUnreadableFiles) {
  const ScratchDirectory directory;
  expect_failure(read_whole_file(directory.path("absent.csv")), Errc::not_found,
                 {"absent.csv", "No such file"});
  expect_failure(read_whole_file(directory.file("empty.csv", "")), Errc::corrupt, {"empty"});
  expect_failure(read_whole_file(directory.path("")), Errc::io, {"directory"});
}

class Csv : public testing::Test {
 protected:
  Result<RawDataset> read(std::string_view text, const DataOptions& options = {}) {
    return read_csv(directory_.file("set.csv", text), options);
  }
  ScratchDirectory directory_;
};

TEST_F(Csv, ReadsLabelLastAndFirst) {
  const auto last = read("1,2,0\n3,4,1\n");
  ASSERT_TRUE(last) << last.error().message;
  EXPECT_EQ(last->data.features, 2u);
  EXPECT_EQ(last->data.x, (std::vector<float>{1, 2, 3, 4}));
  EXPECT_EQ(last->labels, (std::vector<double>{0, 1}));
  DataOptions options;
  options.label_column = "first";
  options.scale = 2;
  const auto first = read("1,2,0\n3,4,1\n", options);
  EXPECT_EQ(first->data.x, (std::vector<float>{4, 0, 8, 2}));
  EXPECT_EQ(first->labels, (std::vector<double>{1, 3})) << "labels must not be scaled";
}

TEST_F(Csv, HandlesHeaderSeparatorsAndWhitespace) {
  DataOptions options;
  options.header = true;
  options.separator = ";";
  const auto raw = read("a;b;class\r\n +1.5e1 ; -2;0\r\n\r\n3; .5;1", options);
  ASSERT_TRUE(raw) << raw.error().message;
  EXPECT_EQ(raw->data.x, (std::vector<float>{15, -2, 3, 0.5}));
  options.separator = "tab";
  EXPECT_EQ(read("a\tb\n1\t0\n", options)->data.x, (std::vector<float>{1}));
}

TEST_F(Csv, ReportsPositionOfInvalidField) {
  expect_failure(read("1,2,0\n3,four,1\n"), Errc::corrupt, {"set.csv", "line 2, column 2", "'four'"});
  expect_failure(read("1,2,0\n3,,1\n"), Errc::corrupt, {"line 2, column 2", "''"});
  expect_failure(read("1,2,0\n3,nan,1\n"), Errc::corrupt, {"line 2, column 2", "'nan'"});
  expect_failure(read("1,2,0\n3,1e999,1\n"), Errc::corrupt, {"line 2, column 2"});
  expect_failure(read("1,2,0\n3,4 5,1\n"), Errc::corrupt, {"'4 5'"});
  expect_failure(read("x,y,label\n1,2,0\n"), Errc::corrupt, {"line 1, column 1", "header: true"});
}

TEST_F(Csv, RejectsFloat32Overflow) {
  expect_failure(read("1e39,0\n"), Errc::corrupt, {"line 1, column 1", "'1e39'", "float32"});
  DataOptions options;
  options.scale = 1e10;
  expect_failure(read("1,0\n1e30,1\n", options), Errc::corrupt, {"line 2, column 1", "lower the scale"});
}

TEST_F(Csv, RaggedRowsAreRejected) {
  expect_failure(read("1,2,0\n3,1\n"), Errc::corrupt, {"line 2 has 2 columns", "line 1 has 3"});
  expect_failure(read("1;2;0\n"), Errc::corrupt, {"line 1, column 1", "'1;2;0'"});
  expect_failure(read("1\n2\n"), Errc::corrupt, {"one column", "separator"});
  expect_failure(read("\n\n"), Errc::corrupt, {"contains no samples"});
}

TEST_F(Csv, FractionalLabelsNeedRegression) {
  expect_failure(read("1,0.5\n"), Errc::corrupt, {"line 1, column 2", "regression: true"});
  DataOptions options;
  options.regression = true;
  EXPECT_EQ(read("1,0.5\n", options)->labels[0], 0.5);
}

DataOptions csv_options(bool header, std::string separator = ",") {
  DataOptions options;
  options.header = header;
  options.separator = std::move(separator);
  return options;
}

TEST_F(Csv, ReadsTablesAsOtherProgramsSaveThem) {
  const std::pair<std::string, DataOptions> forms[] = {
      {"\uFEFF1.5,-2,0\r\n3,1,1\r\n,,\r\n,,\r\n", {}},
      {"1.5,-2,0,\r3,1,1,\r", {}},
      {"1.5,-2,0\r\r\n3,1,1\r\r\n", {}},
      {"\"1.5\", \"-2\" ,\"0\"\n\"3\",\"1\",\"1\"", {}},
      {"1.5,-2,False\n3,TRUE,true\n", {}},
      {"# a,b,label\n1.5e+00,-2.0e+00,0.0e+00\n3.0e+00,1.0e+00,1.0e+00\n# end\n", {}},
      {"# a,b,label\n1.5,-2,0\n3,1,1\n", csv_options(true)},
      {"# features and label\n1.5,-2,0\n3,1,1\n", csv_options(true)},
      {"0,1,2\n1.5,-2,0\n3,1,1\n", csv_options(true)},
      {"# exported today\na,b,label\n1.5,-2,0\n3,1,1\n", csv_options(true)},
      {",a,b,label\n7,1.5,-2,0\n4,3,1,1\n", csv_options(true)},
      {",Unnamed: 0,a,b,label\n0,7,1.5,-2,0\n1,4,3,1,1\n", csv_options(true)},
      {",0,1,2\n0,1.5,-2,0\n1,3,1,1\n", csv_options(true)},
      {"a,b,\n1.5,-2,0\n3,1,1\n", csv_options(true)},
      {"a,b,label\n1.5,-2,0,\n3,1,1,\n", csv_options(true)},
      {"\"\",\"a, \"\"x\"\"\",\"b\nc\",\"label\"\n\"one\",1.5,-2,0\n\"two\",3,1,1\n", csv_options(true)},
      {"\"a\" \"b\" \"label\"\n\"1\" 1.5 -2 0\n\"2\" 3 1 1\n", csv_options(true, " ")},
      {"   1.5e+00  -2.0e+00\t0.0e+00\n   3.0e+00   1.0e+00\t1.0e+00 \n", csv_options(false, " ")},
      {"\ta\tb\tlabel\n0\t1.5\t-2\t0\n1\t3\t1\t1\n", csv_options(true, "tab")},
  };
  for (const auto& [text, options] : forms) {
    const auto raw = read(text, options);
    ASSERT_TRUE(raw) << text << raw.error().message;
    EXPECT_EQ(raw->data.x, (std::vector<float>{1.5, -2, 3, 1})) << text;
    EXPECT_EQ(raw->labels, (std::vector<double>{0, 1})) << text;
  }
}

TEST_F(Csv, NamesTheCauseAndTheSetting) {
  const std::tuple<std::string, DataOptions, std::string> forms[] = {
      {"1.5;2;0\n", {}, "separator: \";\""},
      {"a;b;label\n1,5;2,5;0\n", {}, "separator: \";\""},
      {"\"1\"\t\"2\"\t\"0\"\n", {}, "separator: tab"},
      {"  1.5  2  0\n", {}, "separator: \" \""},
      {"1.5,2,0\n", csv_options(false, ";"), "separator: \",\""},
      {"1,5;2;0\n", csv_options(false, ";"), "decimal comma"},
      {"0,1,2\n1.5,2,0\n", {}, "header: true"},
      {",0,1,2\n0,1.5,2,0\n", {}, "header: true"},
      {"0,1,2,3,0\n1.5,2,3,4,0\n", {}, "header: true"},
      {"1.5,2,0\n3,1,1\n", csv_options(true), "header: false"},
      {"a,b,label\nm,s,-\n1.5,2,0\n", csv_options(true), "only one header"},
      {"a,b\n1.5,2,0\n", csv_options(true), "one heading too few"},
      {"a,b\n1,2,0\n1,3,1\n", csv_options(true), "one heading too few"},
      {"a,b,label\n1,2,\n3,4,\n", csv_options(true), "line 2, column 3: the cell is empty"},
      {"1,2,0\n#N/A,3,1\n", {}, "line 2, column 1: '#N/A'"},
      {"\"a\nb\",label\n1,0\nx,1\n", csv_options(true), "line 4, column 1"},
      {std::string("\xFF\xFE\x31\0,\0\x30\0", 8), {}, "UTF-16"},
      {"gr\xF6\xDF,label\n1,0\n", csv_options(true), "UTF-16"},
  };
  for (const auto& [text, options, cause] : forms) {
    const auto raw = read(text, options);
    ASSERT_FALSE(raw) << text;
    EXPECT_NE(raw.error().message.find(cause), std::string::npos) << text << raw.error().message;
  }
}

TEST_F(Csv, RowNumbersDoNotBecomeAFeature) {
  for (const int first : {0, 1}) {
    std::string rows;
    for (int row = 0; row < 20; ++row) rows += std::to_string(first + row) + ",0.5,1\n";
    expect_failure(read(rows), Errc::corrupt, {"column 1", "row index"});
    expect_failure(read("id,a,label\n" + rows, csv_options(true)), Errc::corrupt, {"row index"});
    EXPECT_EQ(read(",a,label\n" + rows, csv_options(true))->data.x, std::vector<float>(20, 0.5));
    EXPECT_EQ(read(rows + "5,0.5,1\n")->data.features, 2u);
  }
}

TEST_F(Csv, ShuffledRowNumbersDoNotBecomeAFeature) {
  std::string all;
  std::string some;
  for (int row = 0; row < 20; ++row) {
    all += std::to_string(row * 7 % 20) + ",0.5,1\n";
    some += std::to_string(row * 7 % 100) + ",0.5,1\n";
  }
  expect_failure(read(all), Errc::corrupt, {"row index"});
  expect_failure(read("index,a,label\n" + some, csv_options(true)), Errc::corrupt, {"row index"});
  EXPECT_EQ(read("area,a,label\n" + some, csv_options(true))->data.features, 2u);
}

class Libsvm : public testing::Test {
 protected:
  Result<RawDataset> read(std::string_view text, const DataOptions& options = {}) {
    return read_libsvm(directory_.file("set.svm", text), options);
  }
  ScratchDirectory directory_;
};

TEST_F(Libsvm, KeepsRowsSparse) {
  const auto raw = read("+1 1:0.5 4:-2 # a comment\n\n-1 2:3\n-1\n");
  ASSERT_TRUE(raw) << raw.error().message;
  EXPECT_EQ(raw->data.samples, 3u);
  EXPECT_EQ(raw->data.features, 4u);
  EXPECT_EQ(raw->data.row_begin, (std::vector<std::uint64_t>{0, 2, 3, 3}));
  EXPECT_EQ(raw->data.column, (std::vector<std::uint32_t>{0, 3, 1}));
  EXPECT_EQ(raw->data.value, (std::vector<float>{0.5, -2, 3}));
  EXPECT_EQ(raw->labels, (std::vector<double>{1, -1, -1}));
  float row[4];
  raw->data.gather(0, row);
  EXPECT_EQ(std::vector<float>(row, row + 4), (std::vector<float>{0.5, 0, 0, -2}));
}

TEST_F(Libsvm, ReportsMalformedLines) {
  expect_failure(read("+1 1:1\n-1 3:1 2:1\n"), Errc::corrupt,
                 {"line 2", "index 2 follows index 3", "increase"});
  expect_failure(read("+1 1:1 1:2\n"), Errc::corrupt, {"index 1 follows index 1"});
  expect_failure(read("+1 1=1\n"), Errc::corrupt, {"line 1", "'1=1'", "index:value"});
  expect_failure(read("+1 a:1\n"), Errc::corrupt, {"'a:1'"});
  expect_failure(read("+1 1:\n"), Errc::corrupt, {"'1:'"});
  expect_failure(read("+1 99999999999:1\n"), Errc::corrupt, {"'99999999999:1'"});
  expect_failure(read("yes 1:1\n"), Errc::corrupt, {"line 1", "the label 'yes'"});
  expect_failure(read("0.5 1:1\n"), Errc::corrupt, {"regression: true"});
  expect_failure(read("1\n2\n"), Errc::corrupt, {"contains no features"});
  expect_failure(read("+1 4000000000:1\n"), Errc::corrupt, {"index 4000000000", "data.features"});
  DataOptions options;
  options.features = 3;
  EXPECT_EQ(read("+1 1:1\n", options)->data.features, 3u);
  expect_failure(read("+1 4:1\n", options), Errc::corrupt, {"index 4 is larger than features (3)"});
}

// Corrupt input must produce either an error or a valid dataset.
TEST(LoadData, HandlesRandomCorruption) {
  const ScratchDirectory directory;
  const std::string texts[] = {
      idx(0x0d, {3, 1}, std::string_view("\x3f\xc0\0\0\x3f\xc0\0\0\x40\xc0\0\0", 12)),
      "1,2,0\n3,4,1\n-5,6.5e1,0\n7,8,1\n", "+1 1:0.5 4:-2 # x\n-1 2:3\n+1 3:1e3\n-1 1:1\n"};
  const std::string labels = directory.file("labels", idx(0x08, {3}, std::string_view("\0\1\0", 3)));
  Random random(9, Purpose::test);
  int rejected = 0, accepted = 0;
  for (int trial = 0; trial < 1500; ++trial) {
    std::string bytes = texts[trial % 3];
    for (std::uint64_t changes = 1 + random.below(3); changes > 0; --changes) {
      const std::size_t at = random.below(bytes.size());
      if (random.below(4) == 0)
        bytes.erase(at, 1 + random.below(3));
      else
        bytes[at] =
            trial % 3 == 0 ? static_cast<char>(random.below(256)) : "0123456789.,:-+e# \n"[random.below(19)];
      if (bytes.empty()) bytes = "?";
    }
    const std::string path = directory.file("set", bytes);
    const auto raw = trial % 3 == 0   ? read_idx(path, labels, {})
                     : trial % 3 == 1 ? read_csv(path, {})
                                      : read_libsvm(path, {});
    if (!raw) {
      ++rejected;
      EXPECT_NE(raw.error().message.find("set"), std::string::npos) << raw.error().message;
      continue;
    }
    ++accepted;
    const Dataset& data = raw->data;
    ASSERT_EQ(raw->labels.size(), data.samples);
    std::vector<float> row(data.features);
    for (std::size_t i = 0; i < data.samples; ++i) {
      for (std::uint64_t e = data.sparse() ? data.row_begin[i] : 1;
           data.sparse() && e < data.row_begin[i + 1]; ++e)
        ASSERT_LT(data.column[e], data.features);
      data.gather(i, row.data());
      for (const float x : row) ASSERT_TRUE(std::isfinite(x));
    }
  }
  EXPECT_GT(rejected, 250);
  EXPECT_GT(accepted, 250);
}

TEST(LoadData, DigitsMatchPublishedStatistics) {
  const auto data = load_data(digits(), 1);
  ASSERT_TRUE(data) << data.error().message;
  EXPECT_EQ(data->train->samples + data->test->samples, 1797u);
  EXPECT_EQ(data->train->features, 64u);
  EXPECT_EQ(data->train->classes, 10u);
  // Class sizes of the UCI test set.
  std::vector<int> sizes(10);
  for (const auto* subset : {data->train.get(), data->test.get()})
    for (const std::int32_t label : subset->labels) ++sizes[static_cast<std::size_t>(label)];
  EXPECT_EQ(sizes, (std::vector<int>{178, 182, 177, 183, 181, 182, 181, 179, 174, 180}));
  for (const float pixel : data->train->x) ASSERT_TRUE(pixel >= 0 && pixel <= 1);
}

TEST(LoadData, UsesSameClassIndicesForTrainAndTest) {
  const ScratchDirectory directory;
  DataOptions options;
  options.format = "csv";
  options.file = directory.file("train.csv", "1,-1\n2,5\n");
  options.test_file = directory.file("test.csv", "1,5\n2,3\n");
  const auto data = load_data(options, 1);
  ASSERT_TRUE(data) << data.error().message;
  EXPECT_EQ(data->train->classes, 3u);
  EXPECT_EQ(data->train->label_values, (std::vector<double>{-1, 3, 5}));
  EXPECT_EQ(data->train->labels, (std::vector<std::int32_t>{0, 2}));
  EXPECT_EQ(data->test->labels, (std::vector<std::int32_t>{2, 1}));
  options.test_file = directory.file("test.csv", "1,2,5\n");
  expect_failure(load_data(options, 1), Errc::corrupt, {"has 1 features", "has 2"});
}

TEST(LoadData, LibsvmInfersFeaturesFromBothFiles) {
  const ScratchDirectory directory;
  DataOptions options;
  options.format = "libsvm";
  options.file = directory.file("train", "+1 1:1\n-1 2:1\n");
  options.test_file = directory.file("test", "+1 7:1\n");
  const auto data = load_data(options, 1);
  ASSERT_TRUE(data) << data.error().message;
  EXPECT_EQ(data->train->features, 7u);
  EXPECT_EQ(data->test->features, 7u);
}

TEST(LoadData, LibsvmIndicesStartAtZeroIfEitherFileHasThatIndex) {
  const ScratchDirectory directory;
  DataOptions options;
  options.format = "libsvm";
  options.file = directory.file("train", "+1 1:1\n-1 2:1\n");
  options.test_file = directory.file("test", "+1 0:1 1:1\n");
  const auto data = load_data(options, 1);
  ASSERT_TRUE(data) << data.error().message;
  EXPECT_EQ(data->train->features, 3u);
  EXPECT_EQ(data->train->column, (std::vector<std::uint32_t>{1, 2}));
  EXPECT_EQ(data->test->column, (std::vector<std::uint32_t>{0, 1}));
  options.features = 2;
  expect_failure(load_data(options, 1), Errc::corrupt, {"start at zero", "data.features"});
}

TEST(LoadData, RejectsTestFileWithReorderedColumns) {
  const ScratchDirectory directory;
  DataOptions options = csv_options(true);
  options.format = "csv";
  options.file = directory.file("train.csv", "a,b,label\n1,2,0\n3,4,1\n");
  options.test_file = directory.file("test.csv", "b,a,label\n2,1,0\n");
  expect_failure(load_data(options, 1), Errc::corrupt, {"different orders"});
}

TEST(LoadData, RejectsFileThatExceedsTheMemory) {
  const ScratchDirectory directory;
  DataOptions options;
  options.format = "csv";
  options.file = directory.file("train.csv", "1,0\n");
  std::filesystem::resize_file(options.file, std::uintmax_t{8} << 40);
  expect_failure(load_data(options, 1), Errc::unsupported, {"train.csv", "out of memory"});
}

TEST(LoadData, RejectsSingleClass) {
  const ScratchDirectory directory;
  DataOptions options;
  options.format = "csv";
  options.file = directory.file("train.csv", "1,3\n2,3\n");
  expect_failure(load_data(options, 1), Errc::corrupt, {"every label is 3"});
}

TEST(LoadData, RegressionKeepsTargets) {
  const ScratchDirectory directory;
  DataOptions options;
  options.format = "csv";
  options.regression = true;
  options.scale = 1;
  options.file = directory.file("train.csv", "1,0.5\n2,1.5\n3,2.5\n4,3.5\n");
  options.test_fraction = 0.25;
  const auto data = load_data(options, 1);
  ASSERT_TRUE(data) << data.error().message;
  EXPECT_EQ(data->train->classes, 0u);
  EXPECT_EQ(data->train->targets.size(), 3u);
  for (std::size_t i = 0; i < 3; ++i)
    EXPECT_EQ(data->train->targets[i], data->train->x[i] - 0.5f) << "targets must stay with their samples";
}

TEST(Split, IsStratifiedExhaustiveAndDisjoint) {
  Dataset all = synthetic_dataset(300, 1, 3);
  std::iota(all.x.begin(), all.x.end(), 0.0f);  // the feature is the sample's index
  const auto sets = split(all, 0.2, 7);
  ASSERT_TRUE(sets);
  std::set<float> seen;
  for (const auto* subset : {sets->train.get(), sets->test.get()})
    for (std::size_t i = 0; i < subset->samples; ++i) {
      EXPECT_TRUE(seen.insert(subset->x[i]).second);
      EXPECT_EQ(subset->labels[i], static_cast<std::int32_t>(subset->x[i]) % 3)
          << "labels stay with their samples";
    }
  EXPECT_EQ(seen.size(), 300u);
  std::vector<int> test_sizes(3);
  for (const std::int32_t label : sets->test->labels) ++test_sizes[static_cast<std::size_t>(label)];
  EXPECT_EQ(test_sizes, (std::vector<int>{20, 20, 20}));
}

TEST(Split, IsDeterminedBySeed) {
  const Dataset all = synthetic_dataset(100, 2, 2);
  EXPECT_EQ(split(all, 0.3, 1)->train->x, split(all, 0.3, 1)->train->x);
  EXPECT_NE(split(all, 0.3, 1)->train->x, split(all, 0.3, 2)->train->x);
}

TEST(Split, HandlesTinyClassesAndDatasets) {
  Dataset all = synthetic_dataset(12, 1, 2);
  for (auto& label : all.labels) label = 0;
  all.labels[3] = all.labels[7] = 1;
  const auto sets = split(all, 0.1, 1);
  ASSERT_TRUE(sets);
  for (const auto* subset : {sets->train.get(), sets->test.get()})
    EXPECT_EQ(std::count(subset->labels.begin(), subset->labels.end(), 1), 1);
  expect_failure(split(synthetic_dataset(1, 1, 0), 0.2, 1), Errc::invalid_argument,
                 {"1 samples cannot be split"});
}

TEST(Split, PreservesSparseRows) {
  const ScratchDirectory directory;
  std::string text;
  for (int i = 1; i <= 20; ++i)
    text += (i % 2 ? "+1 " : "-1 ") + std::to_string(i) + ":" + std::to_string(i) + " 21:1\n";
  DataOptions options;
  options.format = "libsvm";
  options.file = directory.file("set", text);
  const auto data = load_data(options, 3);
  ASSERT_TRUE(data) << data.error().message;
  std::set<float> seen;
  std::vector<float> row(21);
  for (const auto* subset : {data->train.get(), data->test.get()})
    for (std::size_t i = 0; i < subset->samples; ++i) {
      subset->gather(i, row.data());
      const float name = subset->value[subset->row_begin[i]];
      EXPECT_EQ(row[static_cast<std::size_t>(name) - 1], name);
      EXPECT_EQ(row[20], 1);
      EXPECT_EQ(subset->labels[i], static_cast<int>(name) % 2);
      seen.insert(name);
    }
  EXPECT_EQ(seen.size(), 20u);
}

TEST(DataOptions, RejectsInvalidValues) {
  const auto with = [](auto change) {
    DataOptions options;
    options.format = "csv";
    options.file = "x.csv";
    change(options);
    return validate(options);
  };
  EXPECT_TRUE(with([](DataOptions&) {}));
  expect_failure(with([](auto& o) { o.format = "parquet"; }), Errc::invalid_argument,
                 {"'parquet'", "idx, csv, libsvm"});
  expect_failure(with([](auto& o) { o.file = ""; }), Errc::invalid_argument, {"needs a file"});
  expect_failure(with([](auto& o) { o.images = "i"; }), Errc::invalid_argument, {"apply only to idx"});
  expect_failure(with([](auto& o) { o.format = "idx"; }), Errc::invalid_argument, {"images and labels"});
  expect_failure(with([](auto& o) { o.test_fraction = 1; }), Errc::invalid_argument, {"test_fraction is 1"});
  expect_failure(with([](auto& o) { o.scale = std::numeric_limits<double>::infinity(); }),
                 Errc::invalid_argument, {"scale is inf"});
  expect_failure(with([](auto& o) { o.label_column = "middle"; }), Errc::invalid_argument,
                 {"'middle'", "first, last"});
  expect_failure(with([](auto& o) { o.separator = ", "; }), Errc::invalid_argument, {"one character"});
  expect_failure(with([](auto& o) { o.separator = "."; }), Errc::invalid_argument,
                 {"cannot appear in a number"});
  expect_failure(load_data({}, 1), Errc::invalid_argument, {"no dataset specified"});
}

TEST(Scale, DefaultsToMaxAbsForDenseData) {
  const ScratchDirectory directory;
  DataOptions options;
  options.format = "csv";
  options.file = directory.file("train.csv", "1,-2,0\n0,4,1\n");
  options.test_file = directory.file("test.csv", "-8,2,0\n6,1,1\n");
  const auto data = load_data(options, 1);
  ASSERT_TRUE(data) << data.error().message;
  EXPECT_EQ(data->train->x, (std::vector<float>{0.125, -0.25, 0, 0.5}));
  EXPECT_EQ(data->test->x, (std::vector<float>{-1, 0.25, 0.75, 0.125}));

  options.file = directory.file("zeros.csv", "0,0,0\n0,0,1\n0,0,1\n0,0,0\n");
  options.test_file.clear();
  const auto zeros = load_data(options, 1);
  ASSERT_TRUE(zeros) << zeros.error().message;
  EXPECT_EQ(zeros->train->x, std::vector<float>(zeros->train->x.size(), 0.0f));

  options.format = "libsvm";
  options.file = directory.file("set.svm", "0 1:3\n1 1:5\n0 1:3\n1 1:5\n");
  const auto sparse = load_data(options, 1);
  ASSERT_TRUE(sparse) << sparse.error().message;
  for (const float value : sparse->train->value) EXPECT_TRUE(value == 3 || value == 5) << value;
}

TEST(Scale, AutomaticMatchesExplicitForDigits) {
  DataOptions automatic = digits();
  automatic.scale = 0;
  const auto a = load_data(automatic, 1), b = load_data(digits(), 1);
  ASSERT_TRUE(a && b);
  EXPECT_EQ(a->train->x, b->train->x);
  EXPECT_EQ(a->test->x, b->test->x);
}

}  // namespace
}  // namespace gossamer::data_test

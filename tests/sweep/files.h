// Test fixture: a temporary directory with a small base config.
#pragma once

#include <gtest/gtest.h>

#include <fstream>
#include <sstream>
#include <string>

#include "sweep/cells.h"
#include "sweep/sweep_file.h"
#include "tests/base/temp_dir.h"

namespace gossamer::sweep {

class SweepFiles : public testing::Test {
 protected:
  SweepFiles() {
    write("base.yaml",
          "topology: {family: ring, peers: 4}\n"
          "trainer: {task: quadratic, dimension: 20, noise: 0.1, steps: 40, optimizer: {learning_rate: "
          "0.1}}\n");
  }

  void write(const std::string& name, const std::string& text) { std::ofstream(directory_ / name) << text; }
  std::string read(const std::string& name) {
    std::ifstream file(directory_ / name);
    EXPECT_TRUE(file) << "missing file " << name;
    std::stringstream text;
    text << file.rdbuf();
    return text.str();
  }
  Result<SweepFile> parse(const std::string& text) {
    return parse_sweep_file("base: base.yaml\n" + text, directory_ / "small.yaml");
  }
  std::vector<Cell> cells_of(const std::string& text) {
    const auto file = parse(text);
    EXPECT_TRUE(file) << file.error().message;
    auto cells = file ? make_cells(*file) : Failure(file.error());
    EXPECT_TRUE(cells) << cells.error().message;
    return cells ? *std::move(cells) : std::vector<Cell>();
  }

  test::TempDir directory_;
};

}  // namespace gossamer::sweep

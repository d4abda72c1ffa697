#include "runtime/monitoring/report/table.h"

#include <gtest/gtest.h>

namespace gossamer::table_test {
namespace {

TEST(Table, AlignsColumns) {
  RunSummary dense, sparse;
  dense.mean_model_accuracy = 0.9731;
  dense.mean_model_loss = 0.0876;
  dense.bytes_sent_per_peer = dense.all_reduce_bytes_per_peer = 3.0625e9;
  dense.wall_s = 44;
  dense.consensus_distance = 0.0123;
  dense.peers = {{.accuracy = 0.96}, {.accuracy = 0.98}};
  sparse.all_reduce_bytes_per_peer = 3.0625e9;
  sparse.bytes_sent_per_peer = 70.4e6;
  sparse.wall_s = 125;
  EXPECT_EQ(comparison_text({{"all-reduce", dense}, {"größer\n", sparse}}),
            "run         averaged model  local models  consensus distance    loss  bytes per peer  vs "
            "DDP's minimum   wall time\n"
            "----------  --------------  ------------  ------------------  ------  --------------  "
            "----------------  ----------\n"
            "all-reduce         97.31 %       97.00 %               0.012  0.0876         3.06 GB       "
            "   100.00 %      44.0 s\n"
            "größer?                  -             -                   -       -         70.4 MB         "
            "   2.30 %  2 min 05 s\n");
}

TEST(Table, RowDoesNotDependOnTheOtherRuns) {
  const auto run = [](const char* algorithm, std::size_t parameters, double sent) {
    return RunSummary{.algorithm = algorithm,
                      .codec = "none",
                      .parameters = parameters,
                      .bytes_sent_per_peer = sent,
                      .all_reduce_bytes_per_peer = 100,
                      .peers = {{}, {}}};
  };
  // An all-reduce of bfloat16 gradients has no codec either.
  for (const double measured : {51, 125})
    for (const std::size_t parameters : {10u, 11u}) {
      const std::string table = comparison_text(
          {{"exact", run("all-reduce", parameters, measured)}, {"gossip", run("d-psgd", 10, 20)}});
      EXPECT_NE(table.find(" 20.00 %"), std::string::npos) << table;
      EXPECT_EQ(table.find(" 100.00 %"), std::string::npos) << table;
    }
}

TEST(Table, EmptyTableHasHeader) { EXPECT_EQ(text_table({"a", "bb"}, {}), "a  bb\n-  --\n"); }

}  // namespace
}  // namespace gossamer::table_test

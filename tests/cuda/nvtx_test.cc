// Acts as a profiler, through NVTX's static injection.
#include <gtest/gtest.h>

#define NVTX_NO_IMPL
#include <nvtx3/nvToolsExt.h>

#include "tests/runtime/session/sessions.h"

namespace gossamer::testing_support::nvtx_test {
namespace {

thread_local std::string* timeline = nullptr;

int push_range(const char* name) { return timeline ? (timeline->append("(").append(name), 0) : 0; }
int pop_range() { return timeline ? (timeline->append(")"), 0) : 0; }

int inject(NvtxGetExportTableFunc_t export_table) {
  NvtxFunctionTable table = nullptr;
  unsigned size = 0;
  static_cast<const NvtxExportTableCallbacks*>(export_table(NVTX_ETID_CALLBACKS))
      ->GetModuleFunctionTable(NVTX_CB_MODULE_CORE, &table, &size);
  *table[NVTX_CBID_CORE_RangePushA] = reinterpret_cast<NvtxFunctionPointer>(push_range);
  *table[NVTX_CBID_CORE_RangePop] = reinterpret_cast<NvtxFunctionPointer>(pop_range);
  return 1;
}

TEST(CudaProfiler, SeesSessionCalls) {
  must_run(exchange_of("d-psgd", "complete", 2), 8, [](ExchangeSession& session) -> Result<> {
    std::vector<float> model(8);
    ModelAt state{std::span(model)};
    GOSSAMER_TRY(session.start(state));
    std::string ranges;
    timeline = &ranges;
    const bool succeeded = session.exchange(std::span(model), 0.1) && session.finish(std::span(model), 0.1);
    timeline = nullptr;
    EXPECT_TRUE(succeeded);
    EXPECT_EQ(ranges, "(gossamer::exchange)(gossamer::finish)");
    return session.leave();
  });
}

}  // namespace
}  // namespace gossamer::testing_support::nvtx_test

extern "C" {
NvtxInitializeInjectionNvtxFunc_t InitializeInjectionNvtx2_fnptr =
    gossamer::testing_support::nvtx_test::inject;
}

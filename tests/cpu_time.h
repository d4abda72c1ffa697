// Records the CPU time of each GoogleTest case as the property `cpu_seconds` of the XML report.
// tests/recorder.py does the same for pytest, and tools/count_tests.py collects both.
#pragma once

#include <gtest/gtest.h>
#include <sys/resource.h>

#include <string>

namespace gossamer {

class CpuTimeListener : public ::testing::EmptyTestEventListener {
 public:
  // Call this once, after InitGoogleTest(). GoogleTest owns the listener.
  static void install() { ::testing::UnitTest::GetInstance()->listeners().Append(new CpuTimeListener); }

  // The time includes shared fixtures that were set up for the case, and child processes that it waited for.
  void OnTestEnd(const ::testing::TestInfo&) override {
    const double now = cpu_seconds(RUSAGE_SELF) + cpu_seconds(RUSAGE_CHILDREN);
    ::testing::Test::RecordProperty("cpu_seconds", std::to_string(now - recorded_seconds_));
    recorded_seconds_ = now;
  }

 private:
  static double cpu_seconds(int who) {
    rusage usage{};
    ::getrusage(who, &usage);
    const auto seconds = static_cast<double>(usage.ru_utime.tv_sec + usage.ru_stime.tv_sec);
    const auto microseconds = static_cast<double>(usage.ru_utime.tv_usec + usage.ru_stime.tv_usec);
    return seconds + microseconds / 1e6;
  }

  double recorded_seconds_ = 0;
};

}  // namespace gossamer

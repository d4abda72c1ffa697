// Runs one ExchangeSession per thread over the loopback transport.
#pragma once

#include <gtest/gtest.h>

#include <functional>
#include <string>
#include <thread>
#include <vector>

#include "base/reserved_port.h"
#include "runtime/session/session.h"
#include "topologies/family.h"
#include "transports/loopback.h"

namespace gossamer::testing_support {

// A ModelState that has only a vector.
struct ModelAt final : ModelState {
  explicit ModelAt(Vector place) : where(place) {}
  Vector model() override { return where; }
  std::uint64_t step() const override { return 0; }
  void set_step(std::uint64_t) override {}
  Vector where;
};

using Body = std::function<Result<>(ExchangeSession&)>;

inline ExchangeOptions exchange_of(const std::string& algorithm, const std::string& family,
                                   std::size_t peers) {
  ExchangeOptions exchange;
  exchange.algorithm = algorithm;
  exchange.topology = family_spec(family, peers);
  exchange.transport.backend = "loopback";
  return exchange;
}

// Runs `body` on one thread per peer and returns the results by rank.
inline std::vector<Result<>> run_peers(const ExchangeOptions& exchange, const Layout& layout,
                                       const Body& body, SessionOptions options = {}) {
  const std::size_t peers = exchange.topology.peers;
  const auto port = reserve_port();
  EXPECT_TRUE(port);
  options.exchange = exchange;
  options.rendezvous = "127.0.0.1:" + std::to_string(port->number);
  options.hub = std::make_shared<LoopbackHub>();
  std::vector<Result<>> results(peers);
  std::vector<std::thread> threads;
  for (PeerId rank = 0; rank < peers; ++rank)
    threads.emplace_back([&, rank, mine = options]() mutable {
      mine.rank = rank;
      auto session = ExchangeSession::join(std::move(mine), layout);
      if (session) {
        results[rank] = body(**session);
        if (!results[rank]) (*session)->abort(results[rank].error());
      } else {
        results[rank] = Failure(session.error());
      }
    });
  for (std::thread& thread : threads) thread.join();
  return results;
}

inline std::vector<Result<>> run_peers(const ExchangeOptions& exchange, std::size_t floats, const Body& body,
                                       const SessionOptions& options = {}) {
  return run_peers(exchange, Layout::flat(floats), body, options);
}

template <class Shape>  // a layout, or a number of floats
void must_run(const ExchangeOptions& exchange, const Shape& shape, const Body& body,
              const SessionOptions& options = {}) {
  const auto results = run_peers(exchange, shape, body, options);
  for (std::size_t rank = 0; rank < results.size(); ++rank)
    EXPECT_TRUE(results[rank]) << "peer " << rank << ": " << results[rank].error().message;
}

}  // namespace gossamer::testing_support

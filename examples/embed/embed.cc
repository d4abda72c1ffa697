// Embeds a Session in a custom training loop. Four processes fit a line, each to a quarter of the points.
//
//   for rank in 0 1 2 3; do ./embed $rank 127.0.0.1:7000 & done; wait
#include "runtime/session/session.h"

#include <cstdio>
#include <cstdlib>
#include <vector>

using namespace gossamer;

Result<> train(PeerId rank, const char* rendezvous) {
  SessionOptions options{.rank = rank, .rendezvous = rendezvous};
  options.exchange.algorithm = "d-psgd";
  options.exchange.topology = family_spec("ring", 4);
  GOSSAMER_TRY_ASSIGN(const auto session, Session::join(options, Layout::flat(2)));

  std::vector<float> model = {0, 0}, gradient(2), mean(2);  // y = model[0] x + model[1]
  GOSSAMER_TRY(session->start(model));
  const double lr = 0.1;
  for (int step = 0; step < 300; ++step) {
    gradient = {0, 0};
    for (int i = 0; i < 25; ++i) {
      const float x = static_cast<float>(i) / 25 + static_cast<float>(rank) - 2, y = 3 * x + 1;
      const float error = model[0] * x + model[1] - y;
      gradient[0] += error * x / 25;
      gradient[1] += error / 25;
    }
    GOSSAMER_TRY(session->gradient(std::span(gradient), lr));  // used by gradient-based algorithms
    for (int i = 0; i < 2; ++i) model[i] -= static_cast<float>(lr) * gradient[i];
    GOSSAMER_TRY(session->exchange(std::span(model), lr));  // mixes with the neighbours' models
  }
  GOSSAMER_TRY(session->finish(std::span(model), lr));
  GOSSAMER_TRY(session->average(std::span(model), std::span(mean)));
  std::printf("peer %u: y = %.2f x + %.2f\n", rank, mean[0], mean[1]);
  return session->leave();
}

int main(int argc, char** argv) {
  if (argc != 3) return std::fprintf(stderr, "usage: embed RANK HOST:PORT\n"), 2;
  const auto done = train(static_cast<PeerId>(std::atoi(argv[1])), argv[2]);
  if (!done) std::fprintf(stderr, "embed: %s\n", done.error().message.c_str());
  return done ? 0 : 1;
}

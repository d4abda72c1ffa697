// An optimizer outside of the local one, around any mixer of models with common rounds.
//
// Between two exchanges, local steps move a peer's model from the slow model phi to theta.  This displacement
// is a gradient for the outer optimizer.  M is what the mixer makes of the vectors of all peers:
//
//     sent = phi - (rate / pull) (phi - theta)
//     d    = pull (phi - M sent)
//     m    = momentum m + d
//     phi  = phi - m,                     or with nesterov  phi - d - momentum m
//
// If M is the mean of all peers, every phi is the same, and this is DiLoCo (Douillard et al. 2023, with
// nesterov) or SlowMo (Wang et al., ICLR 2020, at a constant learning rate).  With the mean of two peers and
// pull = rate it is NoLoCo (Kolehmainen et al. 2025), whose models and displacements then travel as one
// vector.  With any W, pull = 1 and nesterov, phi is q + momentum (q - q of the round before), q = W sent, as
// in GASLoC.
#pragma once

#include <memory>

namespace gossamer {

class Mixer;
struct MixerSetup;

struct OuterOptions {
  double lr = 1;
  double momentum = 0;
  bool nesterov = false;
  double pull = 1;  // how far a peer moves towards the mixed model

  // Otherwise phi is what the mixer returns.
  bool active() const { return lr != 1 || momentum != 0 || pull != 1; }
};

// `vector_rests`: the trainer leaves its vector alone between publish() and apply().  Then phi replaces it,
// so that equal phi are equal to the bit.
std::unique_ptr<Mixer> with_outer_optimizer(std::unique_ptr<Mixer> mixer, const OuterOptions& options,
                                            const MixerSetup& setup, bool vector_rests);

}  // namespace gossamer

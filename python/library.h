// One peer of a run, as C functions: what the Python package calls.
//
// Functions that can fail return 0, or the number of an Errc; gossamer_error() then says why.  Vectors are of
// float32, with as many elements as the tensors that gossamer_join() was told of.
//
// A Python program calls them with its global lock (ctypes.PyDLL).  A call that may wait gives the lock back
// meanwhile.  If a signal handler of the program raises an exception, the call ends, and Python raises it.
//
// One thread at a time.  If the process forks, the child leaves the peer alone.
#pragma once

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

typedef struct GossamerPeer GossamerPeer;

const char* gossamer_version(void);
// Of the last call of this thread that failed.
const char* gossamer_error(void);

// Where a launcher has put this process, as a JSON object: rank, peers, and the rendezvous of all, on the
// host of rank 0 (empty: the process is alone).  All processes call it as often.  Null after an error.
const char* gossamer_place(void);

// Returns when all peers of the run are there; null after an error.  `request` is a JSON object:
//   tensors    [[name, [length, ...]], ...]: the parts of the vector, in their order
//   file       a run file, or empty
//   arguments  keys of run files and their values, which come before those of the file; GOSSAMER_RUN
//              replaces both
//   script     the program's name, after which a run without a name is called
//   rendezvous where the peers meet, if the program knows it better than the environment; or empty
//   agreement  what else must be the same at all peers: {"name": "text"}
//   out        the folder of the results; empty: a new one in out/; null: none
//   force      whether that folder may have files
//   models     whether gossamer_conclude() writes the vectors as safetensors
//   node       several processes are one peer, and this one exchanges a slice of their vector: an object of
//              processes, process (which one this is), nodes, rank (of the node), rendezvous (of the
//              processes with this number) and parameters (of the whole vector).  Process 0 has the results
//   device     the CUDA device on which all vectors lie, for which gossamer_has_device() has returned 0;
//   null: the host
GossamerPeer* gossamer_join(const char* request);
int gossamer_has_device(int device);
// On a device: the cudaStream_t that has made the vectors of the next calls, and may use them afterwards.  No
// call makes the host wait for it.
int gossamer_stream(GossamerPeer* peer, void* stream);
// Facts that never change, as a JSON object.  Valid until the next call with this peer, as is the next one.
const char* gossamer_facts(GossamerPeer* peer);
const char* gossamer_stats(GossamerPeer* peer);

// All peers begin with the vector of rank 0.
int gossamer_start(GossamerPeer* peer, float* model);

// A step: the gradient, before the optimizer, and the model, after it.  `loss` may be NaN.
int gossamer_gradient(GossamerPeer* peer, float* gradient, double rate);
int gossamer_exchange(GossamerPeer* peer, float* model, double rate, double loss);
// The gradient in parts (overlap: layerwise), each as soon as it is final; then gossamer_gradient() for all.
int gossamer_gradient_part(GossamerPeer* peer, size_t part, float* gradient, double rate);
// For a `node`: whether the results get a row about the last step.  The same at all processes.
int gossamer_row_due(GossamerPeer* peer);
// Then process 0 of the node gives the row its whole model, and what the other processes have counted.  It
// does so after gossamer_finish() as well.
int gossamer_record(GossamerPeer* peer, const float* model, size_t size, double rate, double bytes_sent,
                    double bytes_received, double correction_norm);
// For the results, about the last step; NaN: not known.
void gossamer_log(GossamerPeer* peer, double loss, double test_loss, double accuracy);

// The mean of all peers' vectors of `size` elements, the same bits at each.  All peers call it as often,
// between two steps.
int gossamer_average(GossamerPeer* peer, float* own, float* mean, size_t size);

// See Session::set_local_steps().
int gossamer_set_local_steps(GossamerPeer* peer, size_t steps);

// How many peers take part now; in an elastic run they come and go.
size_t gossamer_members(GossamerPeer* peer);

// The state of the exchange, for a run that goes on later: see Session::save().  `state` is valid until the
// next call with this peer.
int gossamer_save(GossamerPeer* peer, float* model, double rate, const char** state, size_t* size);
int gossamer_load(GossamerPeer* peer, const char* state, size_t size);

// All peers call it as often, between two steps.  If one of them has a reason to pause (bits that the caller
// defines), `*all` soon has all reasons at the same call of every peer, and else 0.
int gossamer_pause(GossamerPeer* peer, int why, int* all);

// Keeps other runs out of a folder that exists, until gossamer_close().  For checkpoints of the caller.
int gossamer_lock(GossamerPeer* peer, const char* directory);

// After the last step.  Returns when all peers have taken theirs.
int gossamer_finish(GossamerPeer* peer, float* model, double rate);
// Writes the results, of which the caller has computed the mean vector and how good the two are (or NaN).
// Both vectors lie in host memory.
int gossamer_conclude(GossamerPeer* peer, const float* model, const float* mean, double own_loss,
                      double own_accuracy, double mean_loss, double mean_accuracy);
int gossamer_leave(GossamerPeer* peer);
// Tells the others why this peer ends before its time.  code: of the call that failed; 13 for another error
// of the program, 11 if it was stopped.
void gossamer_give_up(GossamerPeer* peer, const char* why, int code);

void gossamer_close(GossamerPeer* peer);

#ifdef __cplusplus
}
#endif

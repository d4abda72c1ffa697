#include "simulator/fiber.h"

#include <sys/mman.h>
#include <ucontext.h>

#include <cstdint>
#include <new>
#include <utility>

#include "base/check.h"

#if defined(__SANITIZE_ADDRESS__)
#include <sanitizer/common_interface_defs.h>
#endif
#if defined(__SANITIZE_THREAD__)
#include <sanitizer/tsan_interface.h>
#endif

namespace gossamer::sim {
namespace {

constexpr std::size_t kStack = std::size_t{1} << 20;  // committed lazily
constexpr std::size_t kGuard = 4096;

}  // namespace

struct Fiber::Context {
  explicit Context(std::function<void()> body) : function(std::move(body)) {
    stack =
        ::mmap(nullptr, kStack, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (stack == MAP_FAILED) throw std::bad_alloc();
    ::mprotect(stack, kGuard, PROT_NONE);
    ::getcontext(&inside);
    inside.uc_stack.ss_sp = stack;
    inside.uc_stack.ss_size = kStack;
    inside.uc_link = nullptr;
    const auto self = reinterpret_cast<std::uintptr_t>(this);
    ::makecontext(&inside, reinterpret_cast<void (*)()>(&Context::main), 2, static_cast<unsigned>(self >> 32),
                  static_cast<unsigned>(self));
#if defined(__SANITIZE_THREAD__)
    tsan_inside = __tsan_create_fiber(0);
#endif
  }
  ~Context() {
#if defined(__SANITIZE_THREAD__)
    __tsan_destroy_fiber(tsan_inside);
#endif
    ::munmap(stack, kStack);
  }

  static void main(unsigned high, unsigned low) {
    auto* self = reinterpret_cast<Context*>((static_cast<std::uintptr_t>(high) << 32) | low);
    self->arrived(nullptr, &self->outside_stack, &self->outside_size);
    try {
      self->function();
    } catch (const Unwind&) {
    }
    self->function = nullptr;
    self->ended = true;
    self->leave(true);
  }

  void enter() {
#if defined(__SANITIZE_THREAD__)
    tsan_outside = __tsan_get_current_fiber();
    __tsan_switch_to_fiber(tsan_inside, 0);
#endif
    void* kept = nullptr;
#if defined(__SANITIZE_ADDRESS__)
    __sanitizer_start_switch_fiber(&kept, stack, kStack);
#endif
    ::swapcontext(&outside, &inside);
    arrived(kept, nullptr, nullptr);
  }

  void leave(bool final_switch) {
#if defined(__SANITIZE_THREAD__)
    __tsan_switch_to_fiber(tsan_outside, 0);
#endif
    void* kept = nullptr;
#if defined(__SANITIZE_ADDRESS__)
    __sanitizer_start_switch_fiber(final_switch ? nullptr : &kept, outside_stack, outside_size);
#endif
    (void)final_switch;
    ::swapcontext(&inside, &outside);
    arrived(kept, &outside_stack, &outside_size);
  }

  // Notifies AddressSanitizer after a context switch.
  static void arrived([[maybe_unused]] void* kept, [[maybe_unused]] const void** from,
                      [[maybe_unused]] std::size_t* size) {
#if defined(__SANITIZE_ADDRESS__)
    __sanitizer_finish_switch_fiber(kept, from, size);
#endif
  }

  std::function<void()> function;
  void* stack = nullptr;
  ucontext_t inside{};
  ucontext_t outside{};
  const void* outside_stack = nullptr;
  std::size_t outside_size = 0;
  bool running = false;
  bool begun = false;
  bool ended = false;
  bool unwinding = false;
#if defined(__SANITIZE_THREAD__)
  void* tsan_inside = nullptr;
  void* tsan_outside = nullptr;
#endif
};

Fiber::Fiber(std::function<void()> function) : context_(std::make_unique<Context>(std::move(function))) {}

Fiber::~Fiber() {
  if (!context_->begun || context_->ended) return;
  context_->unwinding = true;
  while (!context_->ended) resume();
}

void Fiber::resume() {
  GOSSAMER_CHECK(!context_->ended && !context_->running, "resume() called on a running or finished fiber");
  context_->running = context_->begun = true;
  context_->enter();
  context_->running = false;
}

void Fiber::pause() {
  GOSSAMER_CHECK(context_->running, "pause() called outside the fiber");
  if (!context_->unwinding) context_->leave(false);
  if (context_->unwinding) throw Unwind{};
}

bool Fiber::ended() const { return context_->ended; }

}  // namespace gossamer::sim

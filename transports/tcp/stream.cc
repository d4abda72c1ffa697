#include "transports/tcp/stream.h"

#include <openssl/ssl.h>

#include <cstring>

namespace gossamer::tcp {
namespace {

// The PSK identity is sent unencrypted, so it must not reveal anything about the run.
constexpr char kIdentity[] = "gossamer";

// Returns the ex_data index under which an SSL_CTX stores the key.
int key_index() {
  static const int index = ::SSL_CTX_get_ex_new_index(0, nullptr, nullptr, nullptr, nullptr);
  return index;
}

unsigned copy_key(SSL* ssl, unsigned char* to, unsigned size_max) {
  const auto* key =
      static_cast<const std::string*>(::SSL_CTX_get_ex_data(::SSL_get_SSL_CTX(ssl), key_index()));
  if (key->size() > size_max) return 0;
  std::memcpy(to, key->data(), key->size());
  return static_cast<unsigned>(key->size());
}

unsigned client_psk(SSL* ssl, const char*, char* identity, unsigned identity_max, unsigned char* to,
                    unsigned size_max) {
  if (sizeof kIdentity > identity_max) return 0;
  std::memcpy(identity, kIdentity, sizeof kIdentity);
  return copy_key(ssl, to, size_max);
}

unsigned server_psk(SSL* ssl, const char* identity, unsigned char* to, unsigned size_max) {
  return std::strcmp(identity, kIdentity) == 0 ? copy_key(ssl, to, size_max) : 0;
}

boost::asio::ssl::context new_context() {
  // OpenSSL's exit handler would free state that an I/O thread may still be using.
  ::OPENSSL_init_crypto(OPENSSL_INIT_NO_ATEXIT, nullptr);
  return boost::asio::ssl::context(boost::asio::ssl::context::tlsv13);
}

}  // namespace

Tls::Tls(std::string key) : key_(std::move(key)), context_(new_context()) {
  SSL_CTX* const context = context_.native_handle();
  // Keys supplied through the PSK callbacks require a SHA-256 cipher suite. P-256 has the same strength and
  // is approved by FIPS. A host may prefer a larger curve, which makes each of the many handshakes at the
  // start of a large run over ten times as expensive.
  const bool done = ::SSL_CTX_set_ciphersuites(context, "TLS_AES_128_GCM_SHA256") == 1 &&
                    ::SSL_CTX_set1_groups_list(context, "P-256") == 1 &&
                    ::SSL_CTX_set_ex_data(context, key_index(), const_cast<std::string*>(&key_)) == 1 &&
                    ::SSL_CTX_set_num_tickets(context, 0) == 1;
  if (!done)
    throw boost::system::system_error(boost::asio::ssl::error::unexpected_result,
                                      "OpenSSL does not support TLS 1.3 with a pre-shared key");
  ::SSL_CTX_set_psk_client_callback(context, client_psk);
  ::SSL_CTX_set_psk_server_callback(context, server_psk);
  ::SSL_CTX_set_session_cache_mode(context, SSL_SESS_CACHE_OFF);
}

bool SocketStream::used_key() { return ::SSL_session_reused(encrypted_->native_handle()) == 1; }

}  // namespace gossamer::tcp

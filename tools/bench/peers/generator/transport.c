/* Connections over TCP, and over TLS if the program is compiled with -DWITH_TLS -lssl -lcrypto. */
#define _GNU_SOURCE
#include "loadgen.h"

#include <errno.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <unistd.h>

#ifdef WITH_TLS
#include <openssl/err.h>
#include <openssl/ssl.h>

static _Noreturn void die_of_tls(void) {
    const char *reason = ERR_reason_error_string(ERR_get_error());
    die(reason ? reason : "the TLS connection has failed");
}

static void start_tls(connection *c, const struct sockaddr_in *server) {
    static SSL_CTX *settings;
    if (!settings) {
        settings = SSL_CTX_new(TLS_client_method());
        if (!settings || !SSL_CTX_load_verify_locations(settings, trusted_path, NULL))
            die("the file of --trust has no certificate");
        SSL_CTX_set_verify(settings, SSL_VERIFY_PEER, NULL);
        SSL_CTX_set_read_ahead(settings, 1);
        SSL_CTX_set_mode(settings,
                         SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER);
    }
    if (!(c->tls = SSL_new(settings))) die_of_tls();
    X509_VERIFY_PARAM_set1_ip(SSL_get0_param(c->tls), (const void *)&server->sin_addr,
                              sizeof server->sin_addr);
    if (!SSL_set_fd(c->tls, c->fd) || SSL_connect(c->tls) != 1) die_of_tls();
}

/* Converts the result of SSL_read or SSL_write to the result of `receive_some` or `send_some`. */
static ssize_t tls_result(connection *c, int result) {
    int error = SSL_get_error(c->tls, result);
    if (result > 0) return result;
    if (error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE) return WOULD_BLOCK;
    if (error == SSL_ERROR_ZERO_RETURN) return 0;
    die_of_tls();
}
#else
static void start_tls(connection *c, const struct sockaddr_in *server) {
    (void)c, (void)server;
    die("--trust needs a program that is compiled with TLS");
}
#endif

void connect_to(connection *c, const struct sockaddr_in *server) {
    int on = 1;
    c->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(c->fd, (const void *)server, sizeof *server)) die_of("connect");
    setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    if (trusted_path) start_tls(c, server);
}

void disconnect(connection *c) {
#ifdef WITH_TLS
    SSL_free(c->tls);
#endif
    close(c->fd);
}

ssize_t receive_some(connection *c, void *bytes, size_t n) {
#ifdef WITH_TLS
    if (c->tls) return tls_result(c, SSL_read(c->tls, bytes, (int)n));
#endif
    ssize_t got = read(c->fd, bytes, n);
    if (got < 0 && errno != EAGAIN) die_of("read");
    return got < 0 ? WOULD_BLOCK : got;
}

ssize_t send_some(connection *c, const void *bytes, size_t n) {
#ifdef WITH_TLS
    if (c->tls) return tls_result(c, SSL_write(c->tls, bytes, (int)n));
#endif
    ssize_t sent = write(c->fd, bytes, n);
    if (sent < 0 && errno != EAGAIN) die_of("write");
    return sent < 0 ? WOULD_BLOCK : sent;
}

/* etcd's protocol: the subset of HTTP/2 and gRPC that unary calls need. */
#include "loadgen.h"

#include <string.h>

#define WINDOW_BYTES 0x3fffffff   /* flow-control window per call and per connection */
#define IN_FLIGHT_BYTES_MAX 49152 /* per connection: 3/4 of the server's window of 65,535 */
#define CALL_BYTES_MAX 64         /* excluding the value */
#define HEAD_BYTES 9

enum frame_type { DATA, HEADERS, RESET = 3, SETTINGS, PING = 6, GOAWAY, WINDOW };
enum flag { ACK = 1, END_STREAM = 1, END_HEADERS = 4 };

static void check_options(void) {
    if (in_flight / connections * (value_bytes + CALL_BYTES_MAX) > IN_FLIGHT_BYTES_MAX)
        die("etcd takes at most 48 KiB at once from a connection: use more of them");
}

static size_t put_varint(uint8_t *b, uint64_t number) {
    size_t n = 0;
    for (; number > 127; number >>= 7) b[n++] = (uint8_t)(number | 128);
    b[n++] = (uint8_t)number;
    return n;
}

static size_t put_field(uint8_t *b, unsigned field, const void *bytes, size_t length) {
    size_t n = put_varint(b, field << 3 | 2);
    n += put_varint(b + n, length);
    memcpy(b + n, bytes, length);
    return n + length;
}

static void frame(connection *c, size_t length, enum frame_type type, int flags, uint32_t stream) {
    append_8(c, (unsigned)(length >> 16));
    append_8(c, (unsigned)(length >> 8));
    append_8(c, (unsigned)length);
    append_8(c, type);
    append_8(c, (unsigned)flags);
    append_32(c, stream);
}

static void widen_window(connection *c, uint32_t bytes) {
    frame(c, 4, WINDOW, 0, 0);
    append_32(c, bytes);
}

static void shake_hands(connection *c) {
    append(c, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 24);
    frame(c, 6, SETTINGS, 0, 0);
    append_8(c, 0);
    append_8(c, 4); /* SETTINGS_INITIAL_WINDOW_SIZE */
    append_32(c, WINDOW_BYTES);
    widen_window(c, WINDOW_BYTES);
    flush_all(c);
}

static size_t put_text(uint8_t *b, const char *text) {
    size_t length = strlen(text);
    b[0] = (uint8_t)length;
    memcpy(b + 1, text, length);
    return length + 1;
}

static void call(connection *c, request *r, const char *path, const uint8_t *message,
                 size_t length) {
    uint8_t headers[128] = {0x83, 0x86}; /* :method POST, :scheme http */
    size_t n = 2;
    if (!c->last_id) { /* add the other four headers to the HPACK table; later calls send indexes */
        headers[n++] = 0x44, n += put_text(headers + n, path);
        headers[n++] = 0x41, n += put_text(headers + n, "127.0.0.1");
        headers[n++] = 0x5f, n += put_text(headers + n, "application/grpc");
        headers[n++] = 0x40, n += put_text(headers + n, "te"),
        n += put_text(headers + n, "trailers");
    } else {
        for (uint8_t index = 0xc1; index >= 0xbe; index--) headers[n++] = index;
    }
    r->id = c->last_id += c->last_id ? 2 : 1;
    frame(c, n, HEADERS, END_HEADERS, r->id);
    append(c, headers, n);
    frame(c, length + 5, DATA, END_STREAM, r->id);
    append_8(c, 0); /* not compressed */
    append_32(c, (uint32_t)length);
    append(c, message, length);
}

static void ask(connection *c, request *r, const char *key) {
    static uint8_t message[VALUE_BYTES_MAX + CALL_BYTES_MAX];
    size_t n = put_field(message, 1, key, KEY_BYTES);
    if (is_put) {
        n += put_field(message + n, 2, value, (size_t)value_bytes);
        call(c, r, "/etcdserverpb.KV/Put", message, n);
        return;
    }
    call(c, r, "/etcdserverpb.KV/Range", message, n);
}

/* Handles one frame of a reply. A reply consists of headers, data and trailers. */
static void take_reply(connection *c, uint32_t id, int type, int flags, const uint8_t *body,
                       size_t n) {
    /* Ignore a reset of a completed call. etcd sends one if it replied before it saw the end of the
     * request (RFC 9113, 8.1). */
    if (type == RESET && id <= c->last_id && !find_request(c, id)) return;
    request *r = request_of(c, id);
    if (type == DATA) r->parts += is_put || has_value(r, body, n);
    if (type != RESET && !(flags & END_STREAM)) return;
    if (type == RESET || !r->parts) fail(r, body, n);
    ended(c, r);
}

static size_t answer(connection *c, const uint8_t *bytes, size_t n) {
    if (n < HEAD_BYTES) return 0;
    size_t length = (size_t)bytes[0] << 16 | (size_t)bytes[1] << 8 | bytes[2];
    int type = bytes[3], flags = bytes[4];
    uint32_t id = read_32(bytes + 5) & 0x7fffffff;
    const uint8_t *body = bytes + HEAD_BYTES;
    if (n < HEAD_BYTES + length) return 0;
    if (type == GOAWAY) die("the server has sent GOAWAY");
    if (type == SETTINGS && !(flags & ACK)) frame(c, 0, SETTINGS, ACK, 0);
    if (type == PING && !(flags & ACK)) frame(c, length, PING, ACK, 0), append(c, body, length);
    if (id && type <= RESET) take_reply(c, id, type, flags, body, length);
    c->received_bytes += type == DATA ? length : 0;
    if (c->received_bytes > WINDOW_BYTES / 2) {
        widen_window(c, (uint32_t)c->received_bytes);
        c->received_bytes = 0;
    }
    return HEAD_BYTES + length;
}

const protocol etcd_protocol = {"etcd", check_options, shake_hands, ask, answer};

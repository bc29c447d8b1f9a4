/* Valkey's protocol, RESP. A put waits until the primary has synced it and a replica has it. */
#define _GNU_SOURCE
#include "loadgen.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void check_options(void) {
    if (in_flight != connections) die("valkey takes one request at a time from a connection");
}

static void ask(connection *c, request *r, const char *key) {
    static const char wait[] = "\r\n*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$4\r\n5000\r\n";
    char text[128];
    int n = is_put
                ? snprintf(text, sizeof text, "*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n", KEY_BYTES,
                           key, value_bytes)
                : snprintf(text, sizeof text, "*2\r\n$3\r\nGET\r\n$%d\r\n%s\r\n", KEY_BYTES, key);
    r->id = ++c->last_id;
    append(c, text, (size_t)n);
    if (!is_put) return;
    append(c, value, (size_t)value_bytes);
    append(c, wait, sizeof wait - 1);
}

/* Returns the length of the first reply, or 0 if it is incomplete. WAIT returns the number of
 * replicas that have the write, and 0 counts as a failure. */
static size_t reply_length(const uint8_t *p, size_t n, int *is_bad) {
    const uint8_t *end = memmem(p, n, "\r\n", 2);
    if (!end) return 0;
    size_t length = (size_t)(end - p) + 2;
    long number = strtol((const char *)p + 1, NULL, 10);
    if (*p == '$' && number >= 0) length += (size_t)number + 2;
    *is_bad = (*p != '+' && *p != ':' && *p != '$') || (*p == ':' && number < 1);
    return n < length ? 0 : length;
}

static size_t answer(connection *c, const uint8_t *bytes, size_t n) {
    request *r = c->requests; /* a connection has only one slot */
    int is_bad = 0;
    size_t length = reply_length(bytes, n, &is_bad);
    if (!length) return 0;
    if (is_bad || (!is_put && !has_value(r, bytes, length))) fail(r, bytes, length);
    if (++r->parts == (is_put ? 2 : 1)) ended(c, r);
    return length;
}

const protocol valkey_protocol = {"valkey", check_options, NULL, ask, answer};

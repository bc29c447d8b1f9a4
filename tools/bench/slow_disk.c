/* A library for LD_PRELOAD that adds DELAY_US to each pread that reaches the disk. Linux only. */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

static long blocks_read(void) {
    struct rusage usage;
    getrusage(RUSAGE_THREAD, &usage);
    return usage.ru_inblock;
}

ssize_t pread64(int file, void *buffer, size_t size, off64_t offset) {
    static _Thread_local long before;
    ssize_t result = syscall(SYS_pread64, file, buffer, size, offset);
    int error = errno;
    long after = blocks_read();
    if (after != before) usleep(DELAY_US);
    before = after;
    errno = error;
    return result;
}

ssize_t pread(int file, void *buffer, size_t size, off_t offset) {
    return pread64(file, buffer, size, offset);
}

/* Preloaded into simulated runs (see runner.rs). All randomness of the process derives from PONTOON_ENTROPY,
 * and the clock advances only when it is read. This makes hash tables, election timeouts and Tokio's polling
 * order the same in every run. */
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/types.h>
#include <time.h>

ssize_t getrandom(void *buffer, size_t length, unsigned int flags) {
    static uint64_t state;
    unsigned char *bytes = buffer;
    (void)flags;
    if (state == 0) {
        const char *seed = getenv("PONTOON_ENTROPY");
        state = 2 * (seed ? strtoull(seed, NULL, 10) : 0) + 1;
    }
    for (size_t at = 0; at < length; at++) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes[at] = (unsigned char)(state >> 32);
    }
    return (ssize_t)length;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static long reads;
    reads++;
    now->tv_sec = 1700000000 + reads / 1000000;
    if (clock == CLOCK_REALTIME) {
        /* The wall clock jumps by up to a day, back and forth. */
        now->tv_sec += reads / 64 * 7919 % 172800;
    }
    now->tv_nsec = reads % 1000000 * 1000;
    return 0;
}

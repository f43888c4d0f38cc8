// Preloaded to simulate a suspend: subtracts the seconds in the file `suspended` from the monotonic clock.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    int file = result == 0 && clock == CLOCK_MONOTONIC ? open("suspended", O_RDONLY | O_CLOEXEC) : -1;
    if (file >= 0) {
        char text[16] = {0};
        if (read(file, text, sizeof text - 1) > 0) time->tv_sec -= atoi(text);
        close(file);
    }
    return result;
}

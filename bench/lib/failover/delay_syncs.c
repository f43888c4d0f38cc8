// Runs a command whose fsync and fdatasync calls can be delayed while it runs.
//
//     delay_syncs CONTROL_FILE COMMAND [ARGUMENT...]
//
// While CONTROL_FILE holds "400 /wal/", each sync of a file with "/wal/" in its path starts 400 ms late.
// Without the file, syncs start at once. The command keeps the id of this process.
//
// A seccomp filter reports only these two calls to a supervisor process, so all others run at full speed.
// LD_PRELOAD would miss etcd, because Go does not call libc, and strace cannot change its delay later. Needs
// Linux 5.19.

#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct delayed_sync {
    __u64 id;
    long delay_ms;
};

static int listener;

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static void install_filter(void) {
    struct sock_filter instructions[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog program = {sizeof instructions / sizeof *instructions, instructions};
    // As with a real disk, only a fatal signal interrupts the wait. Go's preemption signals would restart it.
    unsigned flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) fail("prctl");
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    if (listener < 0) fail("seccomp");
}

static long delay_ms_of(const struct seccomp_notif *call, const char *control_file) {
    FILE *control = fopen(control_file, "r");
    if (!control) return 0;
    long delay_ms;
    char pattern[256], link[64], path[4096] = "";
    int fields = fscanf(control, "%ld %255s", &delay_ms, pattern);
    fclose(control);
    snprintf(link, sizeof link, "/proc/%u/fd/%d", call->pid, (int)call->data.args[0]);
    if (fields != 2 || readlink(link, path, sizeof path - 1) < 0) return 0;
    return strstr(path, pattern) ? delay_ms : 0;
}

static void resume(__u64 id) {
    struct seccomp_notif_resp response = {.id = id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
    // ENOENT: the caller was killed in the meantime.
    if (ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response) != 0 && errno != ENOENT) fail("resuming a sync");
}

static void *resume_later(void *argument) {
    struct delayed_sync *delayed = argument;
    nanosleep(&(struct timespec){delayed->delay_ms / 1000, delayed->delay_ms % 1000 * 1000000}, NULL);
    resume(delayed->id);
    free(delayed);
    return NULL;
}

static void supervise(const char *control_file) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) {
            if (errno == EINTR || errno == ENOENT) continue;
            fail("receiving a sync");
        }
        long delay_ms = delay_ms_of(&call, control_file);
        if (delay_ms == 0) {
            resume(call.id);
            continue;
        }
        struct delayed_sync *delayed = malloc(sizeof *delayed);
        if (!delayed) fail("malloc");
        *delayed = (struct delayed_sync){call.id, delay_ms};
        pthread_t thread;
        if ((errno = pthread_create(&thread, NULL, resume_later, delayed))) fail("pthread_create");
        pthread_detach(thread);
    }
}

int main(int argc, char **argv) {
    if (argc < 3) {
        fputs("usage: delay_syncs CONTROL_FILE COMMAND [ARGUMENT...]\n", stderr);
        return 2;
    }
    install_filter();
    pid_t command = getpid();
    pid_t supervisor = fork();
    if (supervisor < 0) fail("fork");
    if (supervisor == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (getppid() == command) supervise(argv[1]);
        return 0;
    }
    close(listener);
    execvp(argv[2], argv + 2);
    fail(argv[2]);
}

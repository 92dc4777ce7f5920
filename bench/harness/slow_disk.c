/* slow_disk CONTROL COMMAND...: runs a command whose fsync and fdatasync are slow, hang or fail (Linux 5.5 or later).
 *
 * A filter of seccomp hands the calls to a child of the command, so it also works for Go, which ignores LD_PRELOAD.
 * CONTROL is a file with `struct control`, which slow_disk.py changes meanwhile. Build: cc -pthread -o X slow_disk.c
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define THREADS 3
#define WAIT_KILLABLE (1UL << 5) /* Linux 5.19: a signal does not make a call begin its wait anew */

struct control {
    double delay_s;     /* added to each sync */
    double stuck_until; /* by the monotonic clock */
    int32_t error;      /* the errno of syncs that end now, or 0 */
    int32_t waiting;    /* how many syncs hang */
};

static volatile struct control *control;
static int listener;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void *serve(void *unused) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call)) continue;
        if (now() < control->stuck_until) {
            __sync_fetch_and_add(&control->waiting, 1);
            while (now() < control->stuck_until) usleep(2000);
            __sync_fetch_and_sub(&control->waiting, 1);
        }
        if (control->delay_s > 0) usleep(control->delay_s * 1e6);
        struct seccomp_notif_resp answer = {.id = call.id, .error = -control->error};
        answer.flags = answer.error ? 0 : SECCOMP_USER_NOTIF_FLAG_CONTINUE;
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &answer);
    }
}

int main(int count, char **arguments) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    if (count < 3) return fputs("usage: slow_disk CONTROL COMMAND...\n", stderr), 2;
    control = mmap(0, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, open(arguments[1], O_RDWR | O_CLOEXEC), 0);
    if (control == MAP_FAILED) return perror(arguments[1]), 1;
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER | WAIT_KILLABLE, &filter);
    if (listener < 0) listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter);
    if (listener < 0) return perror("seccomp"), 1;
    pid_t command = getpid();
    if (fork()) return execvp(arguments[2], arguments + 2), perror(arguments[2]), 1;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != command) return 0;
    close(0), close(1), close(2); /* a reader of the command's output waits for no other writer */
    pthread_t thread;
    for (int started = 1; started < THREADS; started++) pthread_create(&thread, 0, serve, 0);
    serve(0);
}

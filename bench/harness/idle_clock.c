/* A library for LD_PRELOAD that gives a process the clock of idle_clock.py in place of the machine's.
 *
 * The file that IDLE_CLOCK names holds the time. A wait with a timeout is cut into short waits by the machine's clock,
 * and it ends when the time in the file has reached its deadline.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define MS 1000000LL
#define SECOND 1000000000LL
#define SLICE_MS 20
#define READING_NS 10
#define REAL(name) static __typeof__(name) *real; if (!real) real = dlsym(RTLD_NEXT, #name)

/* In nanoseconds: the machine's two clocks when the file was made, and how far this clock has been moved since. */
static volatile struct { int64_t monotonic, wall, passed; } *shared;
/* Each reading also moves the clock of this process a little, because programs divide by elapsed times. */
static _Atomic int64_t readings;

__attribute__((constructor)) static void map_file(void) {
    if (shared) return;
    const char *path = getenv("IDLE_CLOCK");
    int file = path ? open(path, O_RDONLY) : -1;
    shared = mmap(NULL, sizeof *shared, PROT_READ, MAP_SHARED, file, 0);
    if (shared == MAP_FAILED) {
        perror("IDLE_CLOCK");
        _exit(1);
    }
    close(file);
}

static int64_t nanoseconds(const struct timespec *at) { return at->tv_sec * SECOND + at->tv_nsec; }
static struct timespec timespec_of(int64_t ns) { return (struct timespec){ns / SECOND, ns % SECOND}; }

static int64_t machine_now(void) {
    REAL(clock_gettime);
    struct timespec at;
    real(CLOCK_MONOTONIC, &at);
    return nanoseconds(&at);
}

/* The clocks of processor time follow this clock too, so that no step of work seems to take long. */
static int64_t now(clockid_t clock) {
    map_file();
    int64_t began = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE ? shared->wall : shared->monotonic;
    return began + shared->passed + readings * READING_NS;
}

static struct timespec end_of_slice(void) { return timespec_of(machine_now() + SLICE_MS * MS); }

int clock_gettime(clockid_t clock, struct timespec *at) {
    readings++;
    *at = timespec_of(now(clock));
    return 0;
}

int epoll_wait(int epoll, struct epoll_event *events, int most, int ms) {
    REAL(epoll_wait);
    if (ms <= 0) return real(epoll, events, most, ms);
    int64_t deadline = now(CLOCK_MONOTONIC) + ms * MS;
    int ready;
    do ready = real(epoll, events, most, SLICE_MS);
    while (!ready && now(CLOCK_MONOTONIC) < deadline);
    return ready;
}

int poll(struct pollfd *files, nfds_t count, int ms) {
    REAL(poll);
    if (ms <= 0) return real(files, count, ms);
    int64_t deadline = now(CLOCK_MONOTONIC) + ms * MS;
    int ready;
    do ready = real(files, count, SLICE_MS);
    while (!ready && now(CLOCK_MONOTONIC) < deadline);
    return ready;
}

int ppoll(struct pollfd *files, nfds_t count, const struct timespec *timeout, const sigset_t *signals) {
    REAL(ppoll);
    if (!timeout || !nanoseconds(timeout)) return real(files, count, timeout, signals);
    int64_t deadline = now(CLOCK_MONOTONIC) + nanoseconds(timeout);
    struct timespec slice = timespec_of(SLICE_MS * MS);
    int ready;
    do ready = real(files, count, &slice, signals);
    while (!ready && now(CLOCK_MONOTONIC) < deadline);
    return ready;
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *deadline) {
    REAL(sem_clockwait);
    for (;;) {
        struct timespec end = end_of_slice();
        if (!real(semaphore, CLOCK_MONOTONIC, &end)) return 0;
        if (errno != ETIMEDOUT || now(clock) >= nanoseconds(deadline)) return -1;
    }
}

/* A Python that was built for an old C library, such as conda-forge's, waits for its locks here. */
int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    return sem_clockwait(semaphore, CLOCK_REALTIME, deadline);
}

/* Python waits here for its global lock. A condition does not tell its clock, but the size of the deadline does. */
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    struct timespec end = end_of_slice();
    int error = pthread_cond_clockwait(condition, mutex, CLOCK_MONOTONIC, &end);
    clockid_t clock = nanoseconds(deadline) > shared->wall / 2 ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    /* Every caller expects to be woken without a reason now and then. */
    return error == ETIMEDOUT && now(clock) < nanoseconds(deadline) ? 0 : error;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *until, struct timespec *left) {
    REAL(clock_nanosleep);
    int64_t deadline = nanoseconds(until) + (flags & TIMER_ABSTIME ? 0 : now(clock));
    struct timespec slice = timespec_of(SLICE_MS * MS);
    for (int64_t rest; (rest = deadline - now(clock)) > 0;) {
        int error = real(CLOCK_MONOTONIC, 0, &slice, NULL);
        if (error) {
            if (left) *left = timespec_of(rest);
            return error;
        }
    }
    return 0;
}

/* A TCP proxy on loopback that delays both directions.
 *
 *     slow_link FROM:TO ...
 *
 * Each line of its input is a new round-trip time in microseconds. It prints a line when it listens, and one when it has
 * taken a new time. It ends with its input. It is in C, because it shares the processors with what is measured.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { SOCKETS_MAX = 4096, EVENTS_MAX = 64, SECOND_NS = 1000000000 };

/* What was read from a socket, and is due at its peer. No bytes: the end of the stream. */
struct piece {
    struct piece *next;
    long due_ns;
    int from, size;
    char data[];
};

static struct piece *first, *last;
static int target_port[SOCKETS_MAX], peer[SOCKETS_MAX], has_ended[SOCKETS_MAX];
static int poller;
static long one_way_ns;
static const int on = 1;

static long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

static struct sockaddr_in loopback(int port) {
    return (struct sockaddr_in){AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}};
}

static void poll_socket(int fd) {
    epoll_ctl(poller, EPOLL_CTL_ADD, fd, &(struct epoll_event){EPOLLIN, {.fd = fd}});
}

static void listen_at(const char *pair) {
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in address = loopback(atoi(pair));
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (bind(fd, (void *)&address, sizeof address) || listen(fd, 256)) {
        perror(pair);
        exit(1);
    }
    target_port[fd] = atoi(strchr(pair, ':') + 1);
    poll_socket(fd);
}

static void join(int listener) {
    int ends[] = {accept(listener, NULL, NULL), socket(AF_INET, SOCK_STREAM, 0)};
    struct sockaddr_in target = loopback(target_port[listener]);
    if (ends[0] < 0 || ends[1] >= SOCKETS_MAX || connect(ends[1], (void *)&target, sizeof target)) {
        close(ends[0]);
        close(ends[1]);
        return;
    }
    for (int i = 0; i < 2; i++) {
        peer[ends[i]] = ends[1 - i];
        has_ended[ends[i]] = 0;
        setsockopt(ends[i], IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
        poll_socket(ends[i]);
    }
}

static void take_time(void) {
    char line[32] = "";
    if (read(STDIN_FILENO, line, sizeof line - 1) <= 0)
        exit(0);
    one_way_ns = atol(line) * 1000 / 2;
    puts("taken");
}

static void receive(int fd) {
    static char buffer[1 << 16];
    int size = read(fd, buffer, sizeof buffer);
    if (size <= 0) {
        size = 0;
        epoll_ctl(poller, EPOLL_CTL_DEL, fd, NULL);
    }
    struct piece *piece = malloc(sizeof *piece + size);
    *piece = (struct piece){NULL, now_ns() + one_way_ns, fd, size};
    memcpy(piece->data, buffer, size);
    *(first ? &last->next : &first) = piece;
    last = piece;
}

static void deliver(const struct piece *piece) {
    int to = peer[piece->from];
    for (int at = 0, sent; at < piece->size; at += sent)
        if ((sent = write(to, piece->data + at, piece->size - at)) <= 0)
            return;
    if (piece->size)
        return;
    shutdown(to, SHUT_WR);
    has_ended[piece->from] = 1;
    if (has_ended[to]) {
        close(to);
        close(piece->from);
    }
}

int main(int count, char **pairs) {
    signal(SIGPIPE, SIG_IGN);
    prctl(PR_SET_TIMERSLACK, 1);
    setlinebuf(stdout);
    poller = epoll_create1(0);
    poll_socket(STDIN_FILENO);
    for (int i = 1; i < count; i++)
        listen_at(pairs[i]);
    puts("listening");
    for (;;) {
        struct epoll_event events[EVENTS_MAX];
        long wait_ns = first ? first->due_ns - now_ns() : 0;
        struct timespec wait = {0};
        if (wait_ns > 0)
            wait = (struct timespec){wait_ns / SECOND_NS, wait_ns % SECOND_NS};
        int ready = epoll_pwait2(poller, events, EVENTS_MAX, first ? &wait : NULL, NULL);
        for (int i = 0; i < ready; i++) {
            int fd = events[i].data.fd;
            if (fd == STDIN_FILENO)
                take_time();
            else if (target_port[fd])
                join(fd);
            else
                receive(fd);
        }
        while (first && first->due_ns <= now_ns()) {
            struct piece *piece = first;
            first = piece->next;
            deliver(piece);
            free(piece);
        }
    }
}

/* Lets Debian 12's User-mode Linux start on a processor with AMX.
 *
 * The host's kernel only takes a whole XSAVE area, but with AMX that area is larger than User-mode Linux 6.1 expects.
 * So this wrapper reads the whole area first, and replaces its beginning.
 */
#define _GNU_SOURCE
#include <elf.h>
#include <errno.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static char area[16384];

long ptrace(int request, pid_t pid, void *address, void *data) {
    if (request == PTRACE_SETREGSET && (int)(long)address == NT_X86_XSTATE) {
        struct iovec *given = data, whole = {area, sizeof area};
        if (syscall(SYS_ptrace, PTRACE_GETREGSET, pid, NT_X86_XSTATE, &whole) < 0)
            return -1;
        memcpy(area, given->iov_base, given->iov_len < whole.iov_len ? given->iov_len : whole.iov_len);
        return syscall(SYS_ptrace, request, pid, NT_X86_XSTATE, &whole);
    }
    /* The C library returns the word that these requests read, whereas the system call stores it. */
    if (request == PTRACE_PEEKTEXT || request == PTRACE_PEEKDATA || request == PTRACE_PEEKUSR) {
        long word;
        if (syscall(SYS_ptrace, request, pid, address, &word) < 0)
            return -1;
        errno = 0;
        return word;
    }
    return syscall(SYS_ptrace, request, pid, address, data);
}

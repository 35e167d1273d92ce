/* Runs a command unprivileged, under the system call filter and the limits of the systemd unit. It applies none of the
 * unit's restrictions on the file system. It is for tests: deploy/tests/unit.sh defines the macros.
 * Usage: as-unit COMMAND... */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <grp.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define RETURN(action) BPF_STMT(BPF_RET | BPF_K, action)
#define ALLOW(value) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, value, 0, 1), RETURN(SECCOMP_RET_ALLOW)
#define INSTALL(steps) install(&(struct sock_fprog){sizeof steps / sizeof *steps, steps})

enum { NOBODY = 65534 };

static struct sock_filter calls[] = {
    LOAD(nr),
#include CALLS
    RETURN(SECCOMP_RET_ERRNO | ERROR),
};

static struct sock_filter families[] = {
    LOAD(nr),
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, __NR_socket, 1, 0),
    RETURN(SECCOMP_RET_ALLOW),
    LOAD(args[0]),
    FAMILIES
    RETURN(SECCOMP_RET_ERRNO | EAFNOSUPPORT),
};

static void install(struct sock_fprog *program) {
    if (prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, program)) err(2, "cannot install the filter");
}

/* A caller who may not raise a limit keeps the lower one. */
static void set_limit(int resource, const char *name, rlim_t value) {
    if (setrlimit(resource, &(struct rlimit){value, value})) warn("keeping the inherited %s", name);
}

int main(int count, char **arguments) {
    if (count < 2) errx(2, "usage: as-unit COMMAND...");
    set_limit(RLIMIT_NOFILE, "LimitNOFILE", NOFILE);
    set_limit(RLIMIT_MEMLOCK, "LimitMEMLOCK", MEMLOCK);
    umask(UMASK);
    if (geteuid() == 0 && (setgroups(0, NULL) || setgid(NOBODY) || setuid(NOBODY))) err(2, "cannot change the user");
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)) err(2, "cannot set no_new_privs");
    INSTALL(families);
    INSTALL(calls);
    execvp(arguments[1], arguments + 1);
    err(2, "cannot run %s", arguments[1]);
}

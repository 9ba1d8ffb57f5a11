"""Runs ``python other_platform.py darwin|win32 ARGUMENTS`` as `dep2p ARGUMENTS`, without what that platform lacks.

Only dep2p's own modules see the other platform. The libraries and the kernel stay those of this machine, so a run
shows that no missing name is used, and not how that system behaves.
"""

import builtins
import fcntl
import runpy
import sys
import types

LINUX_ONLY = {
    "os": "posix_fallocate posix_fadvise fdatasync sched_getaffinity",
    "select": "POLLRDHUP epoll",
    "socket": "SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK AF_NETLINK TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME",
}
UNIX_ONLY = {
    "os": "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK geteuid getuid fchmod killpg pread pwrite fork register_at_fork",
    "select": "poll",
    "signal": "SIGKILL SIGHUP SIGPIPE",
    "socket": "AF_UNIX MSG_DONTWAIT",
    "time": "clock_gettime",
}
UNIX_MODULES = ("fcntl", "termios", "resource", "pwd", "grp")
MSVCRT = types.SimpleNamespace(
    LK_LOCK=fcntl.LOCK_EX,
    LK_NBLCK=fcntl.LOCK_EX | fcntl.LOCK_NB,
    locking=lambda descriptor, mode, count: fcntl.flock(descriptor, mode),
)


def pretend(platform):
    tables = (LINUX_ONLY, UNIX_ONLY) if platform == "win32" else (LINUX_ONLY,)
    real_import = builtins.__import__

    def seen_there(module):
        missing = {name for table in tables for name in table.get(module.__name__, "").split()}

        class View:
            def __getattr__(self, name):
                if name in missing:
                    raise AttributeError(f"{module.__name__}.{name} does not exist on {platform}")
                return platform if (module, name) == (sys, "platform") else getattr(module, name)

            def __setattr__(self, name, value):
                setattr(module, name, value)

        return View()

    def import_there(name, globals=None, locals=None, fromlist=(), level=0):
        if (globals or {}).get("__name__", "").startswith("dep2p"):
            if platform == "win32" and name in UNIX_MODULES:
                raise ModuleNotFoundError(f"{name} does not exist on {platform}", name=name)
            if platform == "win32" and name == "msvcrt":
                return MSVCRT
            if name == "sys" or any(name in table for table in tables):
                return seen_there(real_import(name))
        return real_import(name, globals, locals, fromlist, level)

    builtins.__import__ = import_there


if __name__ == "__main__":
    pretend(sys.argv.pop(1))
    runpy.run_module("dep2p", run_name="__main__")

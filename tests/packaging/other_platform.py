"""Runs ``python other_platform.py darwin ARGUMENTS`` as `dep2p ARGUMENTS`, without what that platform lacks.

Only dep2p's own modules see the other platform. The libraries and the kernel stay those of this machine, so a run
shows that no missing name is used, and not how that system behaves.
"""

import builtins
import runpy
import sys

LINUX_ONLY = {
    "os": "posix_fallocate posix_fadvise fdatasync sched_getaffinity",
    "select": "POLLRDHUP epoll",
    "socket": "SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK AF_NETLINK TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME",
}


def pretend(platform):
    real_import = builtins.__import__

    def seen_there(module):
        missing = LINUX_ONLY.get(module.__name__, "").split()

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
            if name == "sys" or name in LINUX_ONLY:
                return seen_there(real_import(name))
        return real_import(name, globals, locals, fromlist, level)

    builtins.__import__ = import_there


if __name__ == "__main__":
    pretend(sys.argv.pop(1))
    runpy.run_module("dep2p", run_name="__main__")

"""The calls of the Windows API that Python does not offer. All raise ``OSError``."""

import contextlib
import ctypes
import errno
import functools
import msvcrt
import os
import re
import sys
from collections.abc import Generator
from ctypes import byref, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE
from typing import Final

assert sys.platform == "win32"

_kernel: Final = ctypes.WinDLL("kernel32", use_last_error=True)
_security: Final = ctypes.WinDLL("advapi32", use_last_error=True)
_kernel.CreateFileW.restype = _kernel.OpenProcess.restype = HANDLE

_GENERIC_READ, _GENERIC_WRITE, _DELETE = 0x8000_0000, 0x4000_0000, 0x1_0000
_SHARE_READ_WRITE, _SHARE_DELETE = 3, 4
_CREATE_NEW, _CREATE_ALWAYS, _OPEN_EXISTING, _OPEN_ALWAYS, _TRUNCATE_EXISTING = range(1, 6)
_ATTRIBUTE_NORMAL, _BACKUP_SEMANTICS = 0x80, 0x200_0000
_LOCK_FAIL_IMMEDIATELY, _LOCK_EXCLUSIVE = 1, 2
_ERROR_LOCK_VIOLATION, _ERROR_INVALID_PARAMETER = 33, 87
_QUERY_LIMITED_INFORMATION, _STILL_ACTIVE = 0x1000, 259
_TOKEN_QUERY, _TOKEN_USER = 8, 1
_FILE_OBJECT, _DACL, _PROTECTED_DACL, _SDDL_REVISION = 1, 4, 0x8000_0000, 1
_INVALID_HANDLE = _THIS_PROCESS = HANDLE(-1)
_FOR_EVERYONE: Final = re.compile(r"NO_ACCESS_CONTROL|\(A;[^)]*;(WD|AU|BU|IU|DU)\)")
"""In SDDL: no list, or an entry for Everyone, or for Authenticated, Builtin, Interactive or Domain Users."""


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", DWORD), ("descriptor", c_void_p), ("inherit", BOOL))


class _Overlapped(ctypes.Structure):
    _fields_ = (("internal", c_void_p * 2), ("offset", ctypes.c_uint64), ("event", HANDLE))


def _error(code: int, path: str | None = None) -> OSError:
    return OSError(None, ctypes.FormatError(code), path, code)


def _require(success: object, path: str | None = None) -> None:
    if not success:
        raise _error(ctypes.get_last_error(), path)


@contextlib.contextmanager
def _allocated() -> Generator[c_void_p]:
    """Yield a pointer for a result that the system allocates, and free that."""
    pointer = c_void_p()
    try:
        yield pointer
    finally:
        _kernel.LocalFree(pointer)


def close(handle: int | None) -> None:
    """Close a handle."""
    _kernel.CloseHandle(HANDLE(handle))


@functools.cache
def user_sid() -> str:
    """Return the security identifier of this process's user."""
    token, user = HANDLE(), (c_void_p * 64)()
    _require(_security.OpenProcessToken(_THIS_PROCESS, _TOKEN_QUERY, byref(token)))
    try:
        _require(_security.GetTokenInformation(token, _TOKEN_USER, user, ctypes.sizeof(user), byref(DWORD())))
    finally:
        close(token.value)
    with _allocated() as text:
        _require(_security.ConvertSidToStringSidW(c_void_p(user[0]), byref(text)))
        return ctypes.wstring_at(text)


@functools.cache
def _private(*, is_folder: bool) -> c_void_p:
    """Return a security descriptor that admits this user, the system and administrators. It is never freed."""
    inherited = "OICI" if is_folder else ""
    text = "D:P" + "".join(f"(A;{inherited};FA;;;{who})" for who in (user_sid(), "SY", "BA"))
    made = c_void_p()
    _require(_security.ConvertStringSecurityDescriptorToSecurityDescriptorW(text, _SDDL_REVISION, byref(made), None))
    return made


def make_private(path: str) -> None:
    """Replace the access list of a file, or of a folder and what inherits from it."""
    entries, descriptor = c_void_p(), _private(is_folder=os.path.isdir(path))
    _require(_security.GetSecurityDescriptorDacl(descriptor, byref(BOOL()), byref(entries), byref(BOOL())))
    what = DWORD(_DACL | _PROTECTED_DACL)
    if code := _security.SetNamedSecurityInfoW(path, _FILE_OBJECT, what, None, None, entries, None):
        raise _error(code, path)


def is_open_to_everyone(path: str) -> bool:
    """Whether the access list admits a group that has all users of the machine."""
    with _allocated() as found, _allocated() as text:
        if code := _security.GetNamedSecurityInfoW(path, _FILE_OBJECT, _DACL, None, None, None, None, byref(found)):
            raise _error(code, path)
        describe = _security.ConvertSecurityDescriptorToStringSecurityDescriptorW
        _require(describe(found, _SDDL_REVISION, _DACL, byref(text), None))
        return _FOR_EVERYONE.search(ctypes.wstring_at(text)) is not None


def _create(path: str, access: int, share: int, descriptor: c_void_p | None, disposition: int, flags: int) -> int:
    attributes = _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)
    handle: int = _kernel.CreateFileW(path, DWORD(access), share, byref(attributes), disposition, flags, None)
    _require(handle != _INVALID_HANDLE.value, path)
    return handle


def open_descriptor(path: str, flags: int, *, is_private: bool) -> int:
    """Open a file in binary mode with the flags of ``os.open``, and let others rename or delete it."""
    access = (0 if flags & os.O_WRONLY else _GENERIC_READ) | (
        _GENERIC_WRITE if flags & (os.O_WRONLY | os.O_RDWR) else 0
    )
    if flags & os.O_CREAT:
        disposition = _CREATE_NEW if flags & os.O_EXCL else _CREATE_ALWAYS if flags & os.O_TRUNC else _OPEN_ALWAYS
    else:
        disposition = _TRUNCATE_EXISTING if flags & os.O_TRUNC else _OPEN_EXISTING
    descriptor = _private(is_folder=False) if is_private else None
    handle = _create(path, access, _SHARE_READ_WRITE | _SHARE_DELETE, descriptor, disposition, _ATTRIBUTE_NORMAL)
    try:
        return msvcrt.open_osfhandle(handle, flags & os.O_APPEND | os.O_NOINHERIT)
    except OSError:
        close(handle)
        raise


def open_folder(path: str, *, to_delete: bool) -> int:
    """Return a handle of a folder. While it is open, nobody can open the folder ``to_delete``."""
    return _create(
        path, _DELETE if to_delete else _GENERIC_READ, _SHARE_READ_WRITE, None, _OPEN_EXISTING, _BACKUP_SEMANTICS
    )


def lock(descriptor: int, offset: int, size_bytes: int, *, wait: bool, shared: bool) -> None:
    """Lock a range of a file until it is closed."""
    flags = (0 if wait else _LOCK_FAIL_IMMEDIATELY) | (0 if shared else _LOCK_EXCLUSIVE)
    handle = HANDLE(msvcrt.get_osfhandle(descriptor))
    if not _kernel.LockFileEx(handle, flags, 0, size_bytes, 0, byref(_Overlapped(offset=offset))):
        code = ctypes.get_last_error()
        raise BlockingIOError(errno.EAGAIN, "the file is locked") if code == _ERROR_LOCK_VIOLATION else _error(code)


def require_process(pid: int) -> None:
    """Raise ``ProcessLookupError`` unless the process is running."""
    status = DWORD()
    if handle := _kernel.OpenProcess(_QUERY_LIMITED_INFORMATION, False, DWORD(pid)):
        _kernel.GetExitCodeProcess(HANDLE(handle), byref(status))
        close(handle)
    else:
        _require(ctypes.get_last_error() == _ERROR_INVALID_PARAMETER)
    if status.value != _STILL_ACTIVE:
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))

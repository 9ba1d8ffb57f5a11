"""Fills the gaps of Wine 8, which Windows does not have."""

import _winapi
import contextlib

del _winapi.CopyFile2  # Wine lacks it, and shutil has a fallback

with contextlib.suppress(ImportError):
    from trio._core import _io_windows

    base_handle = _io_windows._get_underlying_socket
    _io_windows._get_underlying_socket = lambda sock, which=None: base_handle(sock)  # it lacks SIO_BSP_HANDLE_SELECT
